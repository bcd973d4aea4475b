package tests

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

// declinedError has a Reason that is safe to show, and an error text that is not.
type declinedError struct{}

func (declinedError) Error() string  { return "declined: " + secret }
func (declinedError) Reason() string { return "the card was declined" }

// listFailures returns the failure log, with one line per event.
func listFailures(t testing.TB, db *gorm.DB) (lines []string) {
	t.Helper()
	admin := postgres.New(store.Table{Name: store.DefaultTable}).Admin(db)
	failures, err := admin.ListFailures(context.Background(), store.Filter{Limit: 100})
	requireNoError(t, err)
	for _, f := range failures {
		lines = append(lines, fmt.Sprintf("%s %s %d: %s", f.Key.Source, f.Key.EventID, f.Times, f.Reason))
	}
	return lines
}

// A failed event is listed until it is processed. The entry has a reason, but contains neither the payload nor the text
// of the handler's error.
func TestFailedEventsAreListed(t *testing.T) {
	t.Parallel()
	db := openDB(t, dbOptions{})
	mustExec(t, db, "CREATE UNIQUE INDEX one_order ON orders (event); INSERT INTO orders (event) VALUES ('taken')")
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()
	fail := func(err error) func(*gorm.DB) error { return func(*gorm.DB) error { return err } }
	for _, c := range []struct {
		db      *gorm.DB
		handler func(*gorm.DB) error
		reason  string
	}{
		{
			db:      db,
			handler: fail(errors.New(secret)),
			reason:  "an error, whose text is not stored; implement Reason() string to show it",
		},
		{
			db:      db,
			handler: fail(fmt.Errorf("%s: %w", secret, &time.ParseError{Value: secret})),
			reason:  "a *time.ParseError, whose text is not stored; implement Reason() string to show it",
		},
		{db: db, handler: fail(fmt.Errorf("%s: %w", secret, declinedError{})), reason: "the card was declined"},
		{db: db, handler: fail(fmt.Errorf("%s: %w", secret, gorm.ErrRecordNotFound)), reason: "record not found"},
		{
			db:      db,
			handler: placeOrder("taken"),
			reason:  "the database refused a statement: unique violation, constraint one_order, table orders",
		},
		{
			db:      db,
			handler: func(tx *gorm.DB) error { return tx.Exec("SELECT '" + secret + "'::int").Error },
			reason:  "the database refused a statement: SQLSTATE 22P02",
		},
		{db: db, handler: func(*gorm.DB) error { panic(secret) }, reason: "the handler panicked or left its goroutine"},
		{db: db.WithContext(cancelled), handler: mustNotRun(t), reason: "context canceled"},
	} {
		id := "سفارش '\\" + strings.Repeat("é", 20)
		func() {
			defer func() { _ = recover() }()
			_, _ = idempotency.Do(c.db, "s", id, []byte(secret), c.handler)
		}()
		awaitListedFailures(t, db, "s "+id+" 1: "+c.reason)
		_, _ = idempotency.Do(db, "s", id, []byte(secret), fail(declinedError{}))
		awaitListedFailures(t, db, "s "+id+" 2: the card was declined")
		_, err := idempotency.Do(db, "s", id, []byte(secret), placeOrder("placed "+c.reason))
		requireNoError(t, err)
		if got := listFailures(t, db); got != nil {
			t.Errorf("got failures %s after the event was processed, want none", got)
		}
		_, err = idempotency.Do(db, "s", id, []byte("another"), mustNotRun(t))
		requireError(t, err, idempotency.ErrDigestMismatch)
		awaitListedFailures(t, db, "s "+id+" 3: event id reused with another payload")
		mustExec(t, db, "DELETE FROM idempotency_keys; DELETE FROM idempotency_keys_failures")
	}
}

// Nothing is listed for a joined call, whose outcome the caller decides, for a duplicate in flight, for Replay, or for
// an event that is skipped because it belongs to another consumer.
func TestInFlightJoinedAndSkippedCallsAreNotListed(t *testing.T) {
	t.Parallel()
	db := openDB(t, dbOptions{})
	holdKey(t, db, "s", "held", nil)
	failure := errors.New("no")
	fail := func(*gorm.DB) error { return failure }
	_, err := idempotency.Do(db, "s", "held", nil, mustNotRun(t), idempotency.WithWait(0))
	assertError(t, err, idempotency.ErrInFlight)
	_, err = idempotency.Replay(db, "s", "never", nil)
	assertError(t, err, idempotency.ErrKeyNotFound)
	assertError(t, db.Transaction(func(tx *gorm.DB) error {
		_, err := idempotency.Do(tx, "s", "joined", nil, fail)
		return err
	}), failure)
	_, err = idempotency.Do(db, "s", "another's", nil, func(*gorm.DB) error { return idempotency.ErrSkip })
	assertError(t, err, idempotency.ErrSkip)
	if got := listFailures(t, db); got != nil {
		t.Errorf("got failures %s, want none", got)
	}
}

// A delivery returns the same error if the failures table is missing, inaccessible or locked. The problem is logged
// once.
func TestUnwritableFailureLogDoesNotAffectDelivery(t *testing.T) {
	t.Parallel()
	failure := errors.New("no")
	missing := &logRecorder{}
	forbidden := &logRecorder{}
	dsn := gormtest.DSN(t)
	admin := openDB(t, dbOptions{dsn: dsn})
	role := newRole(t, admin)
	mustExec(t, admin, "GRANT SELECT, INSERT ON idempotency_keys TO "+role)
	without := openDB(t, dbOptions{gorm: gorm.Config{Logger: missing}})
	mustExec(t, without, "DROP TABLE idempotency_keys_failures")
	for db, logs := range map[*gorm.DB]*logRecorder{
		without: missing,
		openAsRole(t, role, dbOptions{dsn: dsn, gorm: gorm.Config{Logger: forbidden}}): forbidden,
	} {
		for range 3 {
			_, err := idempotency.Do(db, "s", "e", nil, func(*gorm.DB) error { return failure })
			assertError(t, err, failure)
		}
		eventually(t, "a warning is logged", func() bool { return len(logs.linesAt("warn")) > 0 })
		if logged := logs.linesAt("warn"); len(logged) != 1 || !strings.Contains(logged[0], "events that fail are not listed") {
			t.Errorf("got warnings %q, want one that failures are not listed", logged)
		}
	}

	db := openDB(t, dbOptions{})
	locks := db.Begin()
	mustExec(t, locks, "LOCK TABLE idempotency_keys_failures")
	var deliveries sync.WaitGroup
	for n := range 20 {
		deliveries.Go(func() {
			_, err := idempotency.Do(db, "s", fmt.Sprint(n), nil, func(*gorm.DB) error { return failure })
			assertError(t, err, failure)
		})
	}
	deliveries.Wait()
	requireNoError(t, locks.Rollback().Error)
}

// The table keeps only the newest failures, and a sweep deletes those that have expired or been resolved.
func TestFailuresAreSwept(t *testing.T) {
	t.Parallel()
	db := gormtest.Open(t)
	mustExec(t, db, `INSERT INTO idempotency_keys_failures SELECT 's', 'e' || n, 1, at, at, ''
		FROM generate_series(1, 100010) AS n, LATERAL (SELECT now() - n * interval '1 second' AS at) AS times;
		INSERT INTO idempotency_keys_failures VALUES ('s', 'old', 1, now(), now() - interval '31 days', ''), ('s', 'over', 1, now(), now(), ''), ('s', 'new', 1, now(), now(), '');
		INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at) VALUES ('s', 'over', '', now())`)
	sweeper, err := idempotency.NewSweeper(db, idempotency.SweeperConfig{})
	requireNoError(t, err)
	_, err = sweeper.Sweep(t.Context())
	requireNoError(t, err)
	var left []string
	requireNoError(t, db.Raw(`SELECT event_id FROM idempotency_keys_failures ORDER BY last_at OFFSET 99997`).Scan(&left).Error)
	if fmt.Sprint(left) != "[e1 new]" {
		t.Errorf("got newest failures %s, want [e1 new]", left)
	}
}

func TestEventsOfABatchAreListedByTheirOwnIDs(t *testing.T) {
	t.Parallel()
	db := openDB(t, dbOptions{})
	for _, body := range []string{"first", "second"} {
		events := []idempotency.Event{{ID: "a"}, {ID: "bad"}, {ID: "changed", Body: []byte(body)}}
		_, _ = idempotency.DoBatch(db, "s", events, func(_ *gorm.DB, fresh []idempotency.Event) error {
			if strings.Contains(fmt.Sprint(fresh), "bad") {
				return declinedError{}
			}
			return nil
		})
	}
	awaitListedFailures(t, db, "s bad 2: the card was declined", "s changed 1: event id reused with another payload")
}
