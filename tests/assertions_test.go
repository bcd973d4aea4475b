package tests

import (
	"context"
	"errors"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// requireNoError stops the test if err is not nil.
func requireNoError(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("unexpected error: %v", err)
	}
}

// assertNoError is like requireNoError, but lets the test continue.
func assertNoError(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Errorf("unexpected error: %v", err)
	}
}

// requireError fails unless err is want.
func requireError(t testing.TB, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Fatalf("error %v, want %v", err, want)
	}
}

// assertError is requireError for goroutines, which must not end the test.
func assertError(t testing.TB, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("error %v, want %v", err, want)
	}
}

func assertOrderCount(t testing.TB, db *gorm.DB, event string, want int64) {
	t.Helper()
	if got := countOrders(t, db, event); got != want {
		t.Errorf("the effect of %s happened %d times, want %d", event, got, want)
	}
}

// assertNoKey fails unless the key is free.
func assertNoKey(t testing.TB, db *gorm.DB, source, id string) {
	t.Helper()
	if key, err := idempotency.Lookup(context.Background(), db, source, id); !errors.Is(err, idempotency.ErrKeyNotFound) {
		t.Errorf("key %s %s: got %+v, %v; want ErrKeyNotFound", source, id, key, err)
	}
}

func assertKeyCount(t testing.TB, db *gorm.DB, source string, want int) {
	t.Helper()
	if got := queryValue[int](t, db, "SELECT count(*) FROM idempotency_keys WHERE source = ?", source); got != want {
		t.Errorf("%d keys of %s are left, want %d", got, source, want)
	}
}

// requirePoolIdle fails unless all connections of the pool come back. database/sql gives back the connection of a cancelled
// transaction in a goroutine of its own, so this waits, with a limit.
func requirePoolIdle(t testing.TB, db *gorm.DB) {
	t.Helper()
	pool, err := db.DB()
	requireNoError(t, err)
	eventually(t, "the pool's connections come back", func() bool { return pool.Stats().InUse == 0 })
}

// requireProcessed delivers an event that must take effect.
func requireProcessed(t testing.TB, db *gorm.DB, id string) *idempotency.Result {
	t.Helper()
	result, err := idempotency.Do(db, "s", id, nil, placeOrder(id))
	if err != nil {
		t.Fatalf("delivery of %s: %v", id, err)
	}
	if result.Replayed {
		t.Fatalf("the delivery of %s was a replay", id)
	}
	return result
}

// requireReplay delivers an event that took effect earlier.
func requireReplay(t testing.TB, db *gorm.DB, id string) *idempotency.Result {
	t.Helper()
	result, err := idempotency.Do(db, "s", id, nil, mustNotRun(t))
	if err != nil {
		t.Fatalf("redelivery of %s: %v", id, err)
	}
	if !result.Replayed {
		t.Fatalf("the redelivery of %s was no replay", id)
	}
	return result
}

// requireRolledBack fails unless the delivery of the event "e" failed and left nothing: the next one has its effect, once.
func requireRolledBack(t testing.TB, db *gorm.DB, err error) {
	t.Helper()
	if err == nil || errors.Is(err, idempotency.ErrOutcomeUnknown) {
		t.Errorf("the delivery ends with %v, want an error, and a known outcome", err)
	}
	assertOrderCount(t, db, "e", 0)
	assertNoKey(t, db, "s", "e")
	requireProcessed(t, db, "e")
	assertOrderCount(t, db, "e", 1)
	requirePoolIdle(t, db)
}

func requireUnsupported(t testing.TB, err error) {
	t.Helper()
	requireError(t, err, idempotency.ErrUnsupported)
	requireError(t, err, errors.ErrUnsupported)
}

// requireUnclassifiedError fails unless err is one of the database's or the driver's, and none that says what became of the
// key.
func requireUnclassifiedError(t testing.TB, err error) {
	t.Helper()
	if err == nil {
		t.Fatal("no error")
	}
	for _, outcome := range []error{idempotency.ErrInFlight, idempotency.ErrDigestMismatch, idempotency.ErrOutcomeUnknown} {
		if errors.Is(err, outcome) {
			t.Fatalf("error %v is %q, which nobody knows", err, outcome)
		}
	}
}

// sqlState is an error's SQLSTATE.
func sqlState(err error) string {
	var coded interface{ SQLState() string }
	if errors.As(err, &coded) {
		return coded.SQLState()
	}
	return ""
}

func requireSQLState(t testing.TB, err error, want string) {
	t.Helper()
	if got := sqlState(err); got != want {
		t.Fatalf("error %v has SQLSTATE %q, want %q", err, got, want)
	}
}

// eventually polls until ok, and fails the test if that takes longer than anything here should.
func eventually(t testing.TB, what string, ok func() bool) {
	t.Helper()
	for deadline := time.Now().Add(20 * time.Second); time.Now().Before(deadline); time.Sleep(2 * time.Millisecond) {
		if ok() {
			return
		}
	}
	t.Fatalf("did not happen: %s", what)
}

func requireClosed(t testing.TB, done <-chan struct{}, what string) {
	t.Helper()
	select {
	case <-done:
	case <-time.After(longTimeout):
		t.Fatalf("did not happen: %s", what)
	}
}
