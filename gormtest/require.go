package gormtest

import (
	"context"
	"errors"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// RequireKey returns a key's row. It fails the test if the key is not claimed, or if its claim is not committed. If db is
// in a transaction, that transaction's own claims count too.
func RequireKey(t testing.TB, db *gorm.DB, source, id string) *idempotency.IdempotencyKey {
	t.Helper()
	key, err := idempotency.Lookup(t.Context(), db, source, id)
	if err != nil {
		t.Fatalf("gormtest: the key %s %s should have been claimed: %v", source, id, err)
	}
	return key
}

// RequireNoKey fails the test unless the key is unclaimed, or its claim is not committed.
func RequireNoKey(t testing.TB, db *gorm.DB, source, id string) {
	t.Helper()
	key, err := idempotency.Lookup(t.Context(), db, source, id)
	if !errors.Is(err, idempotency.ErrKeyNotFound) {
		t.Fatalf("gormtest: the key %s %s should be free: %+v, %v", source, id, key, err)
	}
}

// RequireReplayed takes the results of a call of Do. It fails the test unless the call returned the stored response
// without running its handler.
func RequireReplayed(t testing.TB, result *idempotency.Result, err error) {
	t.Helper()
	if err != nil || !result.Replayed {
		t.Fatalf("gormtest: the delivery should have been a replay: %+v, %v", result, err)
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

// RequireSingleConn fails the test if code uses a second connection, even to read, while it has a transaction open on the
// first. Such code deadlocks when the pool is exhausted, and its reads do not see its own transaction's writes.
//
// code gets a handle like db, whose context ends after [WithTimeout]. Run only one delivery in it: concurrent deliveries
// would count as each other's second connection.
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
		t.Fatalf("gormtest: the code has waited for a second connection, and the pool has no more: use the transaction's handle")
	}
	if err != nil {
		t.Fatalf("gormtest: the code failed: %v", err)
	}
	if s, ok := findSecondConn(r.Statements()); ok {
		t.Fatalf("gormtest: while a transaction is open on one connection, a second one is used for %s, at %s: use the transaction's handle",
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
