package gormtest

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// RequireKey returns a key's row, and fails the test if the key has not been claimed, or its claim is not committed. db
// may be in a transaction, whose own claims it sees.
func RequireKey(t testing.TB, db *gorm.DB, source, id string) *idempotency.IdempotencyKey {
	t.Helper()
	key, err := idempotency.Lookup(t.Context(), db, source, id)
	if err != nil {
		t.Fatalf("gormtest: the key %s %s should have been claimed: %v", source, id, err)
	}
	return key
}

// RequireNoKey fails the test unless a key is free: nobody has claimed it, or whoever did has not committed.
func RequireNoKey(t testing.TB, db *gorm.DB, source, id string) {
	t.Helper()
	if key, err := idempotency.Lookup(t.Context(), db, source, id); !errors.Is(err, idempotency.ErrKeyNotFound) {
		t.Fatalf("gormtest: the key %s %s should be free: %+v, %v", source, id, key, err)
	}
}

// RequireReplayed fails the test unless a call of Do was answered from the stored row, without running its handler. It
// takes what the call returned.
func RequireReplayed(t testing.TB, result *idempotency.Result, err error) {
	t.Helper()
	if err != nil || !result.Replayed {
		t.Fatalf("gormtest: the delivery should have been a replay: %+v, %v", result, err)
	}
}

// AgeKeys makes every key older by age, as if that much time had passed since its claim, for tests of what happens
// after the retention. It returns how many keys there are.
func AgeKeys(t testing.TB, db *gorm.DB, age time.Duration) int64 {
	t.Helper()
	earlier := func(column string) any {
		return gorm.Expr(fmt.Sprintf(dialects[db.Name()].earlier, column), age.Seconds())
	}
	aged := db.Session(&gorm.Session{NewDB: true, Context: t.Context(), AllowGlobalUpdate: true}).
		Model(&idempotency.IdempotencyKey{}).
		UpdateColumns(map[string]any{
			"claimed_at": earlier("claimed_at"), "completed_at": earlier("completed_at"), "expires_at": earlier("expires_at"),
		})
	if aged.Error != nil {
		t.Fatalf("gormtest: age the keys: %v", aged.Error)
	}
	return aged.RowsAffected
}

// RequireSingleConn fails the test if code uses a second connection while its transaction is open on a first one, be it
// to read. In a pool that is used up such code waits for a connection that nobody gives back, and what it reads there
// does not see what its own transaction wrote.
//
// The code gets a handle like db, whose context ends after [WithTimeout]. Run one delivery in it: of two at a time,
// each would be the other's second connection.
func RequireSingleConn(t testing.TB, db *gorm.DB, code func(db *gorm.DB) error, opts ...Option) {
	t.Helper()
	r := newRecorder(t, db, opts)
	defer r.pool.Close()
	ctx, cancel := context.WithTimeout(t.Context(), r.timeout)
	defer cancel()
	waits := r.theirs.Stats().WaitCount
	if err := code(r.db.WithContext(ctx)); ctx.Err() != nil && r.theirs.Stats().WaitCount > waits {
		t.Fatalf("gormtest: the code has waited for a second connection, and the pool has no more: use the transaction's handle")
	} else if err != nil {
		t.Fatalf("gormtest: the code failed: %v", err)
	}
	var first uint32 // the connection with a transaction
	for _, s := range r.Statements() {
		switch {
		case first != 0 && s.Conn != first:
			t.Fatalf("gormtest: while a transaction is open on one connection, a second one is used for %s, at %s: use the transaction's handle",
				shorten(s.Text), s.Caller)
		case s.Text == begin:
			first = s.Conn
		case s.Text == commit, s.Text == rollback:
			first = 0
		}
	}
}
