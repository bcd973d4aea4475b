package sqltx_test

import (
	"database/sql"
	"testing"

	_ "modernc.org/sqlite"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltx"
)

func TestDiscardOnEnd(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		use      func(*sql.Tx)
		wantOpen int
	}{
		"discarded":     {func(tx *sql.Tx) { sqltx.DiscardOnEnd(tx) }, 0},
		"embedded":      {func(tx *sql.Tx) { sqltx.DiscardOnEnd(&struct{ *sql.Tx }{tx}) }, 0},
		"kept":          {func(tx *sql.Tx) { sqltx.DiscardOnEnd(tx)() }, 1},
		"one of two":    {func(tx *sql.Tx) { sqltx.DiscardOnEnd(tx); sqltx.DiscardOnEnd(tx)() }, 0},
		"kept too late": {func(tx *sql.Tx) { defer sqltx.DiscardOnEnd(tx)(); _ = tx.Commit() }, 0},
		"already ended": {func(tx *sql.Tx) { _ = tx.Commit(); sqltx.DiscardOnEnd(tx) }, 1},
		"unknown type":  {func(*sql.Tx) { sqltx.DiscardOnEnd(struct{}{})() }, 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pool, tx := begin(t)
			test.use(tx)
			_ = tx.Rollback()
			if open := pool.Stats().OpenConnections; open != test.wantOpen {
				t.Errorf("%d open connections, want %d", open, test.wantOpen)
			}
		})
	}
}

func TestAfterEnd(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(*sql.Tx) error{"commit": (*sql.Tx).Commit, "rollback": (*sql.Tx).Rollback} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			_, tx := begin(t)
			calls := 0
			count := func() { calls++ }
			if !sqltx.AfterEnd(tx, count) || calls != 0 {
				t.Fatalf("not registered, or called %d times too early", calls)
			}
			if err := end(tx); err != nil || calls != 1 {
				t.Errorf("called %d times: %v", calls, err)
			}
			if sqltx.AfterEnd(tx, count) || sqltx.AfterEnd(struct{}{}, count) {
				t.Error("registered for an ended or unknown transaction")
			}
		})
	}
}

func begin(t *testing.T) (*sql.DB, *sql.Tx) {
	t.Helper()
	pool, err := sql.Open("sqlite", ":memory:")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = pool.Close() })
	tx, err := pool.BeginTx(t.Context(), nil)
	if err != nil {
		t.Fatal(err)
	}
	return pool, tx
}
