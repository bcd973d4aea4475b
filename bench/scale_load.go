package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base32"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/gorm-idempotency/idempotency/internal/tooling/pgserver"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// loadSettings let the server skip the WAL for a table that the same transaction has truncated.
var loadSettings = map[string]string{
	"wal_level":                        "minimal",
	"max_wal_senders":                  "0",
	"maintenance_work_mem":             "1GB",
	"max_parallel_maintenance_workers": "0",
}

// startPersistentServer starts a server that keeps its files in dir. It applies extra on top of serverSettings.
func startPersistentServer(ctx context.Context, dir string, extra map[string]string) (*server, error) {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return nil, err
	}
	password, err := persistentPassword(dir)
	if err != nil {
		return nil, err
	}
	settings := maps.Clone(serverSettings)
	maps.Copy(settings, extra)
	return startServer(ctx, pgserver.Options{
		Settings:    settings,
		Environment: []string{"EP_DATA_DIR=" + filepath.Join(dir, "postgres"), "EP_PASSWORD=" + password},
	})
}

// persistentPassword returns the password of the server in dir, and generates it on first use.
func persistentPassword(dir string) (string, error) {
	file := filepath.Join(dir, "password")
	stored, err := os.ReadFile(file) //nolint:gosec // The user chooses the directory.
	if !errors.Is(err, fs.ErrNotExist) {
		return string(stored), err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil { //nolint:gosec // The server may run under another account.
		return "", err
	}
	password := rand.Text()
	return password, os.WriteFile(file, []byte(password), 0o600)
}

// largeTable is a database whose key table is loaded with the given number of keys. They have no response, and were
// claimed at a constant rate, such that the oldest tenth had expired when the table was loaded.
type largeTable struct{ keys int }

const retention = 30 * 24 * time.Hour

func (t largeTable) database() string { return fmt.Sprintf("keys_%d", t.keys) }

func (t largeTable) expired() int { return t.keys / 10 }

// loadedEvent returns the ID of the nth loaded key. It looks like one from newEvent.
func loadedEvent(n int) string {
	sum := sha256.Sum256(binary.AppendUvarint(nil, uint64(n))) //nolint:gosec // n is not negative.
	return "evt_" + base32.StdEncoding.EncodeToString(sum[:20])[:26]
}

// load loads the large tables that are missing from the data directory.
func (b *bench) load() (err error) {
	ctx := context.Background()
	s, err := startPersistentServer(ctx, b.dataDir, loadSettings)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.local.Stop()) }()
	for _, keys := range b.largeTables {
		if err := (largeTable{keys: keys}).ensureLoaded(ctx, s, b.sweptPerRun()); err != nil {
			return fmt.Errorf("load %s keys: %w", thousands(keys), err)
		}
	}
	return s.exec(ctx, "CHECKPOINT")
}

// ensureLoaded loads the table if it is new, or if fewer than backlog expired keys remain after earlier runs.
func (t largeTable) ensureLoaded(ctx context.Context, s *server, backlog int) error {
	const duplicateDatabase = "42P04"
	err := s.exec(ctx, "CREATE DATABASE "+t.database())
	if failure, ok := errors.AsType[*pgconn.PgError](err); err != nil && (!ok || failure.Code != duplicateDatabase) {
		return err
	}
	pool, err := pgxpool.New(ctx, s.local.DSN(t.database()))
	if err != nil {
		return err
	}
	defer pool.Close()
	if err := migrations.Up(ctx, stdlib.OpenDBFromPool(pool)); err != nil {
		return err
	}

	// Sweeps delete the oldest keys first, so if this key exists, enough expired keys remain.
	var loaded bool
	err = pool.QueryRow(ctx, `SELECT EXISTS (SELECT FROM idempotency_keys WHERE source = $1 AND event_id = $2)`,
		source, loadedEvent(max(0, t.expired()-backlog))).Scan(&loaded)
	if err != nil || loaded {
		return err
	}
	fmt.Fprintf(os.Stderr, "bench: loading %s keys\n", thousands(t.keys))
	if err := pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error { return t.replaceRows(ctx, tx) }); err != nil {
		return err
	}
	_, err = pool.Exec(ctx, "VACUUM ANALYZE idempotency_keys")
	return err
}

// indexStatements returns statements that drop each index of the key table, and that recreate it. The primary key comes
// first, because its sort needs the most disk space. Its pages are left 70% full, as they are after random inserts.
const indexStatements = `SELECT
  CASE WHEN indisprimary THEN format('ALTER TABLE idempotency_keys DROP CONSTRAINT %s', indexrelid::regclass)
    ELSE format('DROP INDEX %s', indexrelid::regclass) END,
  CASE WHEN indisprimary THEN format('%s WITH (fillfactor = 70); ALTER INDEX %s RESET (fillfactor);
      ALTER TABLE idempotency_keys ADD PRIMARY KEY USING INDEX %2$s', pg_get_indexdef(indexrelid), indexrelid::regclass)
    ELSE pg_get_indexdef(indexrelid) END
FROM pg_index WHERE indrelid = 'idempotency_keys'::regclass ORDER BY indisprimary DESC`

// replaceRows copies the rows into the table without its indexes, and then rebuilds those.
func (t largeTable) replaceRows(ctx context.Context, tx pgx.Tx) error {
	rows, err := tx.Query(ctx, indexStatements)
	if err != nil {
		return err
	}
	indexes, err := pgx.CollectRows(rows, pgx.RowToStructByPos[struct{ Drop, Create string }])
	if err != nil {
		return err
	}
	for _, index := range indexes {
		if _, err := tx.Exec(ctx, index.Drop); err != nil {
			return err
		}
	}
	if _, err := tx.Exec(ctx, "TRUNCATE idempotency_keys"); err != nil {
		return err
	}
	if err := t.copyRows(ctx, tx.Conn().PgConn()); err != nil {
		return err
	}
	for _, index := range indexes {
		if _, err := tx.Exec(ctx, index.Create); err != nil {
			return err
		}
	}
	return nil
}

// copyRows uses COPY FREEZE, which pgx's CopyFrom lacks. After any other load, VACUUM would rewrite every page.
func (t largeTable) copyRows(ctx context.Context, conn *pgconn.PgConn) error {
	reader, writer := io.Pipe()
	defer func() { _ = reader.Close() }()
	go func() { writer.CloseWithError(t.writeRows(writer)) }()
	_, err := conn.CopyFrom(ctx, reader, `COPY idempotency_keys (source, event_id, payload_digest, claimed_at, completed_at, expires_at)
		FROM STDIN (FORMAT binary, FREEZE)`)
	return err
}

// writeRows writes the rows in COPY's binary format.
func (t largeTable) writeRows(w io.Writer) error {
	const (
		header  = "PGCOPY\n\xff\r\n\x00" + "\x00\x00\x00\x00" + "\x00\x00\x00\x00"
		trailer = "\xff\xff"
		columns = 6
	)
	digest := sha256.Sum256(payload)
	interval := retention / time.Duration(t.keys-t.expired())
	first := time.Now().Add(interval/2 - interval*time.Duration(t.keys))

	buffered := bufio.NewWriterSize(w, 1<<16)
	row := []byte(header)
	for n := range t.keys {
		claimed := first.Add(interval * time.Duration(n))
		row = binary.BigEndian.AppendUint16(row, columns)
		row = appendField(row, source)
		row = appendField(row, loadedEvent(n))
		row = appendField(row, digest[:])
		row = appendTime(row, claimed)
		row = appendTime(row, claimed)
		row = appendTime(row, claimed.Add(retention))
		if _, err := buffered.Write(row); err != nil {
			return err
		}
		row = row[:0]
	}
	if _, err := buffered.WriteString(trailer); err != nil {
		return err
	}
	return buffered.Flush()
}

func appendField[T string | []byte](row []byte, value T) []byte {
	row = binary.BigEndian.AppendUint32(row, uint32(len(value))) //nolint:gosec // The values are short.
	return append(row, value...)
}

var postgresEpoch = time.Date(2000, time.January, 1, 0, 0, 0, 0, time.UTC)

func appendTime(row []byte, t time.Time) []byte {
	row = binary.BigEndian.AppendUint32(row, 8)
	return binary.BigEndian.AppendUint64(row, uint64(t.UnixMicro()-postgresEpoch.UnixMicro())) //nolint:gosec // t is after the epoch.
}
