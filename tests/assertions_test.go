package tests

import (
	"context"
	"errors"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// requireNoError stops the test if err is not nil. In this package, helpers named require can stop the test. Those
// named assert report a mismatch and let it continue.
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

// requireError stops the test unless err matches want.
func requireError(t testing.TB, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Fatalf("got error %v, want %v", err, want)
	}
}

// assertError is like requireError, but lets the test continue, so it is safe to call from any goroutine.
func assertError(t testing.TB, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("got error %v, want %v", err, want)
	}
}

func assertOrderCount(t testing.TB, db *gorm.DB, event string, want int64) {
	t.Helper()
	if got := countOrders(t, db, event); got != want {
		t.Errorf("event %s: got %d orders, want %d", event, got, want)
	}
}

// assertNoKey checks that the key is not stored.
func assertNoKey(t testing.TB, db *gorm.DB, source, id string) {
	t.Helper()
	if key, err := idempotency.Lookup(context.Background(), db, source, id); !errors.Is(err, idempotency.ErrKeyNotFound) {
		t.Errorf("key %s %s: got %+v, %v; want ErrKeyNotFound", source, id, key, err)
	}
}

func assertKeyCount(t testing.TB, db *gorm.DB, source string, want int) {
	t.Helper()
	if got := queryValue[int](t, db, "SELECT count(*) FROM idempotency_keys WHERE source = ?", source); got != want {
		t.Errorf("source %s: got %d keys, want %d", source, got, want)
	}
}

// requirePoolIdle checks that every connection is returned to the pool. It polls, because database/sql releases the
// connection of a cancelled transaction asynchronously.
func requirePoolIdle(t testing.TB, db *gorm.DB) {
	t.Helper()
	pool, err := db.DB()
	requireNoError(t, err)
	eventually(t, "all connections are returned to the pool", func() bool { return pool.Stats().InUse == 0 })
}

// requireProcessed delivers a new event of the source "s" with placeOrder, and checks that it is processed.
func requireProcessed(t testing.TB, db *gorm.DB, id string) *idempotency.Result {
	t.Helper()
	result, err := idempotency.Do(db, "s", id, nil, placeOrder(id))
	if err != nil {
		t.Fatalf("delivery of %s: %v", id, err)
	}
	if result.Replayed {
		t.Fatalf("delivery of %s: got a replay, want it to be processed", id)
	}
	return result
}

// requireReplay redelivers an event of the source "s", and checks that the stored response is replayed.
func requireReplay(t testing.TB, db *gorm.DB, id string) *idempotency.Result {
	t.Helper()
	result, err := idempotency.Do(db, "s", id, nil, mustNotRun(t))
	if err != nil {
		t.Fatalf("redelivery of %s: %v", id, err)
	}
	if !result.Replayed {
		t.Fatalf("redelivery of %s: got Replayed false, want true", id)
	}
	return result
}

// requireRolledBack checks that the delivery of the event "e" failed with err and left no key, order or connection
// behind, and that a retry processes the event once.
func requireRolledBack(t testing.TB, db *gorm.DB, err error) {
	t.Helper()
	if err == nil || errors.Is(err, idempotency.ErrOutcomeUnknown) {
		t.Errorf("got error %v, want an error other than ErrOutcomeUnknown", err)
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

// requireUnclassifiedError checks that err is a plain database or driver error, which does not report the state of the
// key.
func requireUnclassifiedError(t testing.TB, err error) {
	t.Helper()
	if err == nil {
		t.Fatal("got nil, want an error")
	}
	for _, outcome := range []error{idempotency.ErrInFlight, idempotency.ErrDigestMismatch, idempotency.ErrOutcomeUnknown} {
		if errors.Is(err, outcome) {
			t.Fatalf("got error %v, want one that does not match %q", err, outcome)
		}
	}
}

// sqlState returns the SQLSTATE in err's chain, or "".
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
		t.Fatalf("got error %v with SQLSTATE %q, want %q", err, got, want)
	}
}

// eventually polls until ok returns true, and stops the test after a generous timeout.
func eventually(t testing.TB, what string, ok func() bool) {
	t.Helper()
	eventuallyWithin(t, 20*time.Second, what, ok)
}

func eventuallyWithin(t testing.TB, timeout time.Duration, what string, ok func() bool) {
	t.Helper()
	for deadline := time.Now().Add(timeout); time.Now().Before(deadline); time.Sleep(2 * time.Millisecond) {
		if ok() {
			return
		}
	}
	t.Fatalf("timed out waiting until %s", what)
}

func requireClosed(t testing.TB, done <-chan struct{}, what string) {
	t.Helper()
	select {
	case <-done:
	case <-time.After(longTimeout):
		t.Fatalf("timed out waiting until %s", what)
	}
}
