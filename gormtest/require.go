package gormtest

import (
	"context"
	"errors"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// RequireKey returns an event's row in the idempotency_keys table, and fails the test if there is none. It sees
// committed keys and, if db is in a transaction, that transaction's own claims.
func RequireKey(t testing.TB, db *gorm.DB, source, id string) *idempotency.IdempotencyKey {
	t.Helper()
	key, err := idempotency.Lookup(t.Context(), db, source, id)
	if err != nil {
		t.Fatalf("gormtest: key %s %s: got error %q, want a claimed key", source, id, err)
	}
	return key
}

// RequireNoKey fails the test if an event has a row in the idempotency_keys table. It sees the same keys as
// [RequireKey].
func RequireNoKey(t testing.TB, db *gorm.DB, source, id string) {
	t.Helper()
	key, err := idempotency.Lookup(t.Context(), db, source, id)
	if err == nil {
		t.Fatalf("gormtest: key %s %s: got a key claimed at %v, want none", source, id, key.ClaimedAt)
	}
	if !errors.Is(err, idempotency.ErrKeyNotFound) {
		t.Fatalf("gormtest: look up key %s %s: %v", source, id, err)
	}
}

// RequireReplayed fails the test unless a call returned the stored response without running its handler. Pass it the
// results of Idempotent or Do.
func RequireReplayed(t testing.TB, result *idempotency.Result, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("gormtest: got error %q, want a replay", err)
	}
	if !result.Replayed {
		t.Fatalf("gormtest: got a first delivery with status %d, want a replay", result.Status)
	}
}

// AgeKeys moves the timestamps of every key back by age, as if that much time had passed. Use it to test expiry. It
// returns the number of keys.
func AgeKeys(t testing.TB, db *gorm.DB, age time.Duration) int64 {
	t.Helper()
	d, err := dialectOf(db)
	if err != nil {
		t.Fatalf("gormtest: age the keys: %v", err)
	}
	updates := make(map[string]any)
	for _, column := range []string{"claimed_at", "completed_at", "expires_at"} {
		updates[column] = gorm.Expr(d.subtractSeconds(column), age.Seconds())
	}
	result := db.Session(&gorm.Session{NewDB: true, Context: t.Context(), AllowGlobalUpdate: true}).
		Model(&idempotency.IdempotencyKey{}).
		UpdateColumns(updates)
	if result.Error != nil {
		t.Fatalf("gormtest: age the keys: %v", result.Error)
	}
	return result.RowsAffected
}

// RequireSingleConn fails the test if code uses a second connection, even to read, while it has a transaction open on
// the first. Such code deadlocks when the pool is exhausted, and its reads do not see its own transaction's writes.
//
// code gets a handle like db, whose context has the timeout of [WithTimeout]. Do not run deliveries concurrently in it:
// each would be reported as a second connection. If code sends no statement on that handle, RequireSingleConn logs that,
// and the test passes.
func RequireSingleConn(t testing.TB, db *gorm.DB, code func(db *gorm.DB) error, opts ...Option) {
	t.Helper()
	r := newRecorder(t, db, opts)
	defer r.pool.Close()
	ctx, cancel := context.WithTimeout(t.Context(), r.timeout)
	defer cancel()

	waitsBefore := r.userPool.Stats().WaitCount
	err := code(r.db.WithContext(ctx))
	waitedForConn := r.userPool.Stats().WaitCount > waitsBefore
	if ctx.Err() != nil && waitedForConn {
		t.Fatalf("gormtest: timed out waiting for a second connection from an exhausted pool: use the transaction's handle")
	}
	if err != nil {
		t.Fatalf("gormtest: the code under test failed: %v", err)
	}
	if !r.sawSQL() {
		t.Logf("gormtest: RequireSingleConn saw no statement, so it has checked nothing: " +
			"pass the function's db argument to the code under test, and check that the event reaches its handler")
	}
	if s, ok := findSecondConn(r.Statements()); ok {
		t.Fatalf("gormtest: a second connection was used during a transaction\n\t%s\n\t\tat %s\nuse the transaction's handle",
			abbreviate(s.Text), s.Caller)
	}
}

// findSecondConn returns the first statement that was sent while another connection had a transaction open.
func findSecondConn(statements []Statement) (Statement, bool) {
	var txConn uint32 // It is 0 outside a transaction.
	for _, s := range statements {
		switch {
		case txConn != 0 && s.Conn != txConn:
			return s, true
		case s.Text == textBegin:
			txConn = s.Conn
		case s.Text == textCommit, s.Text == textRollback:
			txConn = 0
		}
	}
	return Statement{}, false
}
