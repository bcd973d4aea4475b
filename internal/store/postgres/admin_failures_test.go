package postgres_test

import (
	"context"
	"database/sql"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// sharedTx runs the store's own transactions in an open one, whose statistics the test can read afterwards.
type sharedTx struct{ *sql.Tx }

func (s *sharedTx) BeginTx(context.Context, *sql.TxOptions) (gorm.ConnPool, error) { return s, nil }

func (*sharedTx) Rollback() error { return nil }

// After an outage the failures table is large. A page of it must not look up the key of every failure.
func TestListFailuresReadsOnePage(t *testing.T) {
	t.Parallel()
	pool, _ := newDatabase(t, "ENCODING 'UTF8'")
	exec(t, pool, strings.ReplaceAll(validTable, "S.keys", "keys"),
		`CREATE TABLE keys_failures (source text COLLATE "C", event_id text COLLATE "C", times bigint, first_at timestamptz,
		last_at timestamptz, reason text, PRIMARY KEY (source, event_id))`,
		`CREATE INDEX ON keys_failures (last_at)`,
		`INSERT INTO keys (source, event_id, payload_digest) SELECT 's', 'processed ' || n, '\x00' FROM generate_series(1, 30000) AS n`,
		`INSERT INTO keys_failures
		SELECT 's', 'failed ' || n, 1, now(), now() - n * interval '1 second', 'declined' FROM generate_series(1, 10000) AS n`,
		`ANALYZE`)
	tx, err := pool.BeginTx(t.Context(), nil)
	requireNoError(t, err)
	defer func() { _ = tx.Rollback() }()
	rowsRead := func() (rows int64) {
		const query = `SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'keys_failures'`
		requireNoError(t, tx.QueryRow(query).Scan(&rows))
		return rows
	}

	const limit = 50
	before := rowsRead()
	failures, err := newAdmin(t, &sharedTx{Tx: tx}, "keys").ListFailures(t.Context(), store.Filter{Limit: limit})
	requireNoError(t, err)
	if len(failures) != limit {
		t.Fatalf("got %d failures, want %d", len(failures), limit)
	}
	read := rowsRead() - before

	var sortsIncrementally bool
	requireNoError(t, tx.QueryRow(`SELECT current_setting('enable_incremental_sort', true) IS NOT NULL`).Scan(&sortsIncrementally))
	if !sortsIncrementally {
		t.Skip("the server has no incremental sort, which it needs to order by the key after the index on last_at")
	}
	if read < limit || read > 10*limit {
		t.Errorf("got %d failures from %d rows, want about as many rows", limit, read)
	}
}
