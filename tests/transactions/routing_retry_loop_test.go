package transactions

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// maxLoopAttempts is low, because GORM doubles the text of a handle's error in each attempt.
const maxLoopAttempts = 10

var deadlockCode = fixture.PerDatabase[string]{Postgres: "40P01", MySQL: "1213"}

// retryDeadlocks is an application's existing loop. It recognizes a deadlock by its code or its text.
func retryDeadlocks(t *testing.T, attempt func() error) (err error) {
	for range maxLoopAttempts {
		err = attempt()
		isDeadlock := fixture.DriverErrorCode(err) == deadlockCode.Of(t) || strings.Contains(strings.ToLower(fmt.Sprint(err)), "deadlock")
		if !isDeadlock {
			return err
		}
	}
	t.Errorf("the loop used all %d attempts", maxLoopAttempts)
	return err
}

// deadlockOnce returns a function that adds to both wallets. Its first call loses a deadlock with a transaction on db.
func deadlockOnce(t *testing.T, db *gorm.DB) func(*gorm.DB) error {
	hasDeadlocked := false
	return func(victim *gorm.DB) error {
		if err := fixture.AddToWallet(victim, 1); err != nil {
			return err
		}
		if hasDeadlocked {
			return fixture.AddToWallet(victim, 2)
		}
		hasDeadlocked = true

		// MySQL's victim is the transaction that has written less, and PostgreSQL's the one that first looks for a deadlock.
		outside := db.WithContext(idempotency.WithoutScope(t.Context()))
		rival := outside.Begin()
		defer rival.Rollback()
		fixture.AssertNoError(t, errors.Join(rival.Create(make([]fixture.Order, 100)).Error, fixture.AddToWallet(rival, 2)))
		isPostgres := testdb.Of(t).Has(testdb.PostgreSQL)
		if isPostgres {
			fixture.MustExec(t, rival, "SET LOCAL deadlock_timeout = '1h'")
			fixture.MustExec(t, victim, "SET LOCAL deadlock_timeout = '1ms'")
		}
		session := fixture.SessionID(t, rival)
		var blocked sync.WaitGroup
		defer blocked.Wait()
		blocked.Go(func() { _ = fixture.AddToWallet(rival, 1) })
		if isPostgres {
			fixture.Eventually(t, "the rival waits", func() bool {
				return fixture.QueryValue[bool](t, outside, "SELECT cardinality(pg_blocking_pids(?)) > 0", session)
			})
			defer fixture.KillSession(t, outside, uint32(session)) // The victim may keep its first lock.
		}
		err := fixture.AddToWallet(victim, 2)
		fixture.RequireDriverErrorCode(t, err, deadlockCode.Of(t))
		return err
	}
}

// retryLoops are the bodies of loops inside a handler.
var retryLoops = map[string]func(tx, store *gorm.DB, transfer func(*gorm.DB) error) error{
	"store's transaction": func(_, store *gorm.DB, transfer func(*gorm.DB) error) error { return store.Transaction(transfer) },
	"nested transaction":  func(tx, _ *gorm.DB, transfer func(*gorm.DB) error) error { return tx.Transaction(transfer) },
	"nested call":         func(tx, _ *gorm.DB, transfer func(*gorm.DB) error) error { return fixture.ViaDo(tx, "inner", transfer) },
	"statements":          func(tx, _ *gorm.DB, transfer func(*gorm.DB) error) error { return transfer(tx) },
}

// On PostgreSQL, a savepoint lets the loop's second attempt succeed. The delivery fails nevertheless, and its retry commits.
func TestRetryLoopInsideAHandlerEnds(t *testing.T) {
	t.Parallel()
	fixture.EachOf(t, []string{"Do", "joined", "nested"}, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		for name, attempt := range retryLoops {
			t.Run(name, func(t *testing.T) {
				fixture.MustExec(t, db, "UPDATE wallets SET balance = 0")
				transfer := deadlockOnce(t, db)
				handler := func(tx *gorm.DB) error {
					return retryDeadlocks(t, func() error { return attempt(tx, fixture.GlobalHandle(db, tx), transfer) })
				}
				assertDeadlock(t, enter(db, name, handler))
				fixture.RequireNoError(t, enter(db, name, handler))
				fixture.AssertBalance(t, db, 1, 1)
				fixture.AssertBalance(t, db, 2, 1)
			})
		}
	}, testdb.Server)
}

func assertDeadlock(t *testing.T, err error) {
	t.Helper()
	if fixture.DriverErrorCode(err) != deadlockCode.Of(t) || !idempotency.Transient(err) {
		t.Errorf("got %v, want a transient deadlock", err)
	}
	fixture.AssertDecision(t, err, idempotency.Pause)
}

func TestEntryPointsRetryAfterARetryLoop(t *testing.T) {
	t.Parallel()
	viaBatch := func(db *gorm.DB, id string, handler func(*gorm.DB) error) error {
		each := func(tx *gorm.DB, _ []idempotency.Event) error { return handler(tx) }
		_, err := idempotency.DoBatch(db, "s", fixture.EventsOf(id), each, idempotency.WithWait(fixture.LongTimeout))
		return err
	}
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		for name, enter := range map[string]fixture.EntryPoint{"Handler": fixture.ViaRetryingHandler, "DoBatch": viaBatch} {
			transfer := deadlockOnce(t, db)
			fixture.RequireNoError(t, enter(db, name, func(tx *gorm.DB) error {
				return retryDeadlocks(t, func() error { return fixture.GlobalHandle(db, tx).Transaction(transfer) })
			}))
		}
		fixture.AssertBalance(t, db, 1, 2)
	}, testdb.Server)
}

// After the deadlock, the retry loop gets store.ErrStopped, which does not look like a deadlock. The handler may then
// ignore the error, skip the event or report a permanent failure. Do must return the deadlock in every case.
func TestDeadlockIsReportedHoweverALoopGivesUp(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		for name, giveUp := range map[string]func(error) error{
			"ignores":   func(error) error { return nil },
			"quotes":    func(err error) error { return errors.New("transfer: " + err.Error()) },
			"skips":     func(error) error { return idempotency.ErrSkip },
			"Permanent": idempotency.Permanent,
		} {
			transfer := deadlockOnce(t, db)
			assertDeadlock(t, fixture.ViaDo(db, name, func(tx *gorm.DB) error {
				return giveUp(retryDeadlocks(t, func() error { return transfer(fixture.GlobalHandle(db, tx)) }))
			}))
		}
		fixture.AssertBalance(t, db, 1, 0)
	}, testdb.MySQL)
}
