//go:build exhaustive

package postgres

import (
	"context"
	"database/sql"
	"testing"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

// The last batch of a backlog reads no more of the index than the first, although the entries of all deleted keys are
// still there, because it resumes where the previous batch ended. Resetting the cursors revisits skipped keys.
func TestSweepResumesAtCursor(t *testing.T) {
	t.Parallel()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	server := testpg.Start(t, map[string]string{"autovacuum": "off"})
	pool, err := sql.Open("pgx", server.DSN("postgres"))
	must(err)
	defer pool.Close()
	_, err = pool.ExecContext(t.Context(), `CREATE TABLE keys (source text, event_id text, payload_digest bytea, response_status smallint,
		response_header jsonb, response_raw bytea, claimed_at timestamptz, completed_at timestamptz, expires_at timestamptz, PRIMARY KEY (source, event_id));
		CREATE INDEX ends ON keys (expires_at, claimed_at);
		INSERT INTO keys SELECT 's', n, '', NULL, NULL, NULL, at, at, at + interval '30 days'
		FROM generate_series(1, 30000) AS n, LATERAL (SELECT now() - interval '60 days' + n * interval '1 minute') AS claim (at)`)
	must(err)

	var read int64 // The number of index pages that the last transaction read.
	fetched := func(tx *sql.Tx) (pages int64) {
		must(tx.QueryRowContext(t.Context(), "SELECT pg_stat_get_xact_blocks_fetched('ends'::regclass)").Scan(&pages))
		return pages
	}
	s := sweep{table: store.Table{Name: "keys"}, retention: store.RetentionPolicy{Fallback: store.Retentions{"": time.Hour}}, cursors: make(cursorSet)}
	s.runInTx = func(ctx context.Context, _ store.Access, fn store.TxFunc) error {
		tx, err := pool.BeginTx(ctx, nil)
		must(err)
		defer tx.Rollback()
		before := fetched(tx) // The counter may still include earlier transactions.
		must(fn(ctx, store.Executor{Conn: tx, Logger: logger.Discard}))
		read = fetched(tx) - before
		return tx.Commit()
	}
	deleteBatch := func(want int64) int64 {
		t.Helper()
		must(s.Prepare(t.Context()))
		result, err := s.Delete(t.Context(), 1000)
		must(err)
		if result.Deleted != want {
			t.Fatalf("got %d deleted keys, want %d", result.Deleted, want)
		}
		return read
	}
	first := deleteBatch(1000)
	for range 28 {
		deleteBatch(1000)
	}
	last := deleteBatch(1000)
	if last > first+3 {
		t.Errorf("got %d index pages read by the last batch, want about %d like the first", last, first)
	}

	_, err = pool.ExecContext(t.Context(), `INSERT INTO keys VALUES ('s', 'locked until now', '', NULL, NULL, NULL, now(), now(), now() - interval '20 days')`)
	must(err)
	deleteBatch(0)
	s.ResetCursor()
	deleteBatch(1)
}
