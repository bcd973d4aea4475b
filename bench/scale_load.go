package main

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base32"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/gorm-idempotency/idempotency/internal/tempdb/pgserver"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// loadSettings let the server skip the WAL for new indexes, and leave vacuuming to the load.
var loadSettings = map[string]string{
	"wal_level":                        "minimal",
	"max_wal_senders":                  "0",
	"autovacuum":                       "off",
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

// largeTable is a database whose aged key table has the given number of keys. They have no response, and were
// claimed at a constant rate, such that the oldest tenth had expired when the table was loaded.
type largeTable struct{ keys int }

const retention = 30 * 24 * time.Hour

func (t largeTable) database() string { return fmt.Sprintf("aged_%d", t.keys) }

func (t largeTable) expired() int { return t.keys / 10 }

// loadedEvent returns the ID of the nth loaded key. It looks like one from newEvent.
func loadedEvent(n int) string {
	sum := sha256.Sum256(binary.AppendVarint(nil, int64(n)))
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
	loaded, err := t.isLoaded(ctx, s, backlog)
	if err != nil || loaded {
		return err
	}
	fmt.Fprintf(os.Stderr, "bench: loading %s keys\n", thousands(t.keys))

	// The database gets its name last, so that an interrupted load is repeated.
	for _, statement := range []string{"DROP DATABASE IF EXISTS " + t.database(), "DROP DATABASE IF EXISTS loading", "CREATE DATABASE loading"} {
		if err := s.exec(ctx, statement); err != nil {
			return err
		}
	}
	if err := t.create(ctx, s.local.DSN("loading")); err != nil {
		return err
	}
	return s.exec(ctx, "ALTER DATABASE loading RENAME TO "+t.database())
}

func (t largeTable) isLoaded(ctx context.Context, s *server, backlog int) (loaded bool, err error) {
	const undefinedDatabase = "3D000"
	conn, err := pgx.Connect(ctx, s.local.DSN(t.database()))
	if failure, ok := errors.AsType[*pgconn.PgError](err); ok && failure.Code == undefinedDatabase {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	defer conn.Close(ctx)

	// Sweeps delete the oldest keys first, so if this key exists, enough expired keys remain.
	err = conn.QueryRow(ctx, `SELECT EXISTS (SELECT FROM idempotency_keys WHERE source = $1 AND event_id = $2)`,
		source, loadedEvent(max(0, t.expired()-backlog))).Scan(&loaded)
	return loaded, err
}

// indexStatements returns statements that drop each B-tree of the key table, and that recreate it. The primary key comes
// first, because its sort needs the most disk space. Its pages are left 70% full, as they are after random inserts.
const indexStatements = `SELECT
  CASE WHEN indisprimary THEN format('ALTER TABLE idempotency_keys DROP CONSTRAINT %s', indexrelid::regclass)
    ELSE format('DROP INDEX %s', indexrelid::regclass) END,
  CASE WHEN indisprimary THEN format('%s WITH (fillfactor = 70); ALTER INDEX %s RESET (fillfactor);
      ALTER TABLE idempotency_keys ADD PRIMARY KEY USING INDEX %2$s', pg_get_indexdef(indexrelid), indexrelid::regclass)
    ELSE pg_get_indexdef(indexrelid) END
FROM pg_index WHERE indrelid = 'idempotency_keys'::regclass AND indexrelid <> 'idx_idempotency_keys_claimed_at'::regclass
ORDER BY indisprimary DESC`

// create migrates an empty database, and fills its key table. To save time, the B-trees are built last. The BRIN index
// keeps its history.
func (t largeTable) create(ctx context.Context, dsn string) error {
	pool, err := pgxpool.New(ctx, dsn)
	if err != nil {
		return err
	}
	defer pool.Close()
	if err := migrations.Up(ctx, stdlib.OpenDBFromPool(pool)); err != nil {
		return err
	}
	rows, err := pool.Query(ctx, indexStatements)
	if err != nil {
		return err
	}
	indexes, err := pgx.CollectRows(rows, pgx.RowToStructByPos[struct{ Drop, Create string }])
	if err != nil {
		return err
	}
	for _, index := range indexes {
		if _, err := pool.Exec(ctx, index.Drop); err != nil {
			return err
		}
	}
	if err := t.age(ctx, pool); err != nil {
		return err
	}
	for _, index := range indexes {
		if _, err := pool.Exec(ctx, index.Create); err != nil {
			return err
		}
	}
	_, err = pool.Exec(ctx, "ANALYZE idempotency_keys")
	return err
}

// age stores twice the table's keys, and deletes the older half as it goes, so that the others reuse their pages. The
// deleted keys have negative numbers. Like autovacuum, it vacuums whenever a fifth of the table has been deleted.
func (t largeTable) age(ctx context.Context, pool *pgxpool.Pool) error {
	interval := retention / time.Duration(t.keys-t.expired())
	first := time.Now().Add(interval/2 - interval*time.Duration(t.keys))
	claimedAt := func(n int) time.Time { return first.Add(interval * time.Duration(n)) }
	digest := sha256.Sum256(payload)
	columns := []string{"source", "event_id", "payload_digest", "claimed_at", "completed_at", "expires_at"}

	step := t.keys / 5
	for start := -t.keys; start < t.keys; start += step {
		end := min(start+step, t.keys)
		rows := pgx.CopyFromSlice(end-start, func(i int) ([]any, error) {
			at := claimedAt(start + i)
			return []any{source, loadedEvent(start + i), digest[:], at, at, at.Add(retention)}, nil
		})
		if _, err := pool.CopyFrom(ctx, pgx.Identifier{"idempotency_keys"}, columns, rows); err != nil {
			return err
		}
		if _, err := pool.Exec(ctx, "DELETE FROM idempotency_keys WHERE claimed_at < $1", claimedAt(end-t.keys)); err != nil {
			return err
		}
		if _, err := pool.Exec(ctx, "VACUUM idempotency_keys"); err != nil {
			return err
		}
	}
	return nil
}
