package stores_test

import (
	"errors"
	"fmt"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/conformance"
)

var errHandler = errors.New("the handler's own")

func do(db *gorm.DB, id string, handler func(*gorm.DB) error, opts ...idempotency.Option) error {
	_, err := idempotency.Do(db, "shop", id, nil, handler, opts...)
	return err
}

// callModes are a standalone call and a call inside a transaction. The latter commits even if the call fails.
var callModes = map[string]func(db *gorm.DB, id string, handler func(*gorm.DB) error) error{
	"standalone": func(db *gorm.DB, id string, handler func(*gorm.DB) error) error { return do(db, id, handler) },
	"joined": func(db *gorm.DB, id string, handler func(*gorm.DB) error) error {
		tx := db.Begin()
		return errors.Join(do(tx, id, handler), tx.Commit().Error)
	},
}

// holdInFlight keeps an event in flight until the returned function is called.
func holdInFlight(t *testing.T, db *gorm.DB, id string) (finish func()) {
	held := make(chan struct{})
	release := make(chan struct{})
	done := make(chan error)
	go func() {
		done <- do(db, id, func(tx *gorm.DB) error {
			close(held)
			<-release
			return createOrder(id)(tx)
		})
	}()
	select {
	case <-held:
	case err := <-done:
		t.Fatalf("the handler did not run: %v", err)
	}
	finish = sync.OnceFunc(func() {
		close(release)
		requireNoError(t, <-done)
	})
	t.Cleanup(finish)
	return finish
}

func newEvents(n int) (list []idempotency.Event) {
	for i := range n {
		list = append(list, idempotency.Event{ID: fmt.Sprint(i)})
	}
	return list
}

func createOrders(tx *gorm.DB, fresh []idempotency.Event) error {
	return tx.Create(make([]Order, len(fresh))).Error
}

// onEveryDriver runs a scenario of the main suite on the drivers and in-memory databases of this module.
func onEveryDriver(t *testing.T, scenario func(*testing.T, *gorm.DB)) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		scenario(t, db)
	})
}

func TestIDsAreComparedByTheirBytes(t *testing.T) {
	onEveryDriver(t, conformance.IDsAreComparedByTheirBytes)
}

func TestExistingCodeJoinsTheHandler(t *testing.T) {
	onEveryDriver(t, conformance.ExistingCodeJoinsTheHandler)
}

func TestFailedHandlerIsRolledBack(t *testing.T) {
	onEveryDriver(t, conformance.MisbehavingHandlerLeavesNothing)
}

func TestHandleIsUnusableAfterItsHandlerReturns(t *testing.T) {
	onEveryDriver(t, conformance.HandleOfAnEndedHandlerDoesNothing)
}

// The key of a blocked handler is released when its context is done.
func TestCancellationEndsTheTransaction(t *testing.T) {
	onEveryDriver(t, conformance.EndOfTheContextEndsTheTransaction)
}

func TestReplayAndWithBefore(t *testing.T) {
	onEveryDriver(t, conformance.ReplayAndWithBefore)
}

func TestRequestsAreProcessedOnce(t *testing.T) {
	onEveryDriver(t, conformance.RequestsAreProcessedOnce)
}

func TestSweeperDeletesExpiredKeys(t *testing.T) {
	onEveryDriver(t, conformance.SweeperDeletesExpiredKeys)
}

// assertSchemaRejected checks that every entry point returns an ErrSchema whose text contains words.
func assertSchemaRejected(t *testing.T, db *gorm.DB, words string) {
	t.Helper()
	_, err := idempotency.DoBatch(db, "shop", newEvents(3), createOrders)
	for _, err := range []error{err, do(db, "e", createOrder("e")), callModes["joined"](db, "e", createOrder("e")), idempotency.CheckSchema(t.Context(), db)} {
		assertError(t, err, idempotency.ErrSchema, words)
	}
	assertCounts(t, db, 0, 0)
}
