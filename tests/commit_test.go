package tests

import (
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// A handler that ends the transaction itself commits or discards its writes without the library's knowledge. The call
// reports an unknown outcome, and the next delivery relies on the state of the database. On MySQL and SQLite the
// library intercepts the call, so the delivery is rolled back instead.
func TestHandlerThatEndsItsTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		failure := errors.New("handler")
		intercepted := !testdb.Of(t).Has(testdb.PostgreSQL)
		for committed, end := range []func(*gorm.DB) *gorm.DB{(*gorm.DB).Rollback, (*gorm.DB).Commit} {
			for _, responds := range []bool{false, true} {
				for _, returns := range []error{nil, failure} {
					id := fmt.Sprintf("%d %t %v", committed, responds, returns)
					result, err := idempotency.Do(db, "s", id, nil, func(tx *gorm.DB) error {
						requireNoError(t, tx.Create(&order{Event: id}).Error)
						if responds {
							requireNoError(t, idempotency.Respond(tx, 200, nil))
						}
						if err := end(tx).Error; !intercepted {
							requireNoError(t, err)
						}
						return returns
					})
					lostHandlerErr := returns != nil && !errors.Is(err, returns)
					if result != nil || lostHandlerErr {
						t.Errorf("%s: got %+v, %v; want no result and the handler's error, if any", id, result, err)
					}
					if intercepted {
						requireUnclassifiedError(t, err)
						assertOrderCount(t, db, id, 0)
						requireProcessed(t, db, id)
						continue
					}
					requireError(t, err, idempotency.ErrOutcomeUnknown)
					assertOrderCount(t, db, id, int64(committed))
					replay, err := idempotency.Do(db, "s", id, nil, placeOrder(id))
					if err != nil || replay.Replayed != (committed == 1) {
						t.Errorf("%s: redelivery: got %+v, %v; want Replayed %t", id, replay, err, committed == 1)
					}
					assertOrderCount(t, db, id, 1)
				}
			}
		}
		requirePoolIdle(t, db)
	})
}

// The connection is cut at each request of the protocol in turn, before or after the server receives it. This covers
// new events and duplicates, in standalone and joined calls. The call's result must be accurate, which means
// ErrOutcomeUnknown if COMMIT was in transit. After a redelivery, the event has been processed exactly once.
func TestConnectionLossAtEveryStep(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, openFaulty := range faultyOpeners.of(t) {
			for _, joined := range []bool{false, true} {
				for _, duplicate := range []bool{false, true} {
					t.Run(fmt.Sprintf("%s, joined %t, duplicate %t", name, joined, duplicate), func(t *testing.T) {
						t.Parallel()
						dsn := testdb.Of(t).DSN(t)
						direct := openDB(t, dbOptions{dsn: dsn})
						db, proxy := openFaulty(t, dsn)
						run := func(step int32, fault faultproxy.Fault) (requests int32) {
							id := fmt.Sprint(step, fault)
							if duplicate {
								requireProcessed(t, direct, id)
							}
							var sent atomic.Int32
							var committing atomic.Bool
							proxy.Follow(func(sql string) faultproxy.Fault {
								if sent.Add(1) != step {
									return faultproxy.None
								}
								committing.Store(strings.EqualFold(sql, "commit"))
								return fault
							})
							deliver := func(db *gorm.DB) error {
								_, err := idempotency.Do(db, "s", id, nil, placeOrder(id), idempotency.WithWait(longTimeout))
								return err
							}
							begin := deliver
							if joined {
								begin = func(db *gorm.DB) error { return db.Transaction(deliver) }
							}
							err := begin(db)
							happened := countOrders(t, direct, id) == 1
							if err == nil && !happened {
								t.Errorf("request %d: got no error, but the order was not committed", step)
							}
							commitsEvent := !joined && !duplicate
							mayHaveCommitted := commitsEvent && (committing.Load() || happened)
							if mayHaveCommitted && err != nil && !errors.Is(err, idempotency.ErrOutcomeUnknown) {
								t.Errorf("request %d: got %v, want ErrOutcomeUnknown", step, err)
							}
							if err != nil && !idempotency.Retryable(err) {
								t.Errorf("request %d: got %v, want a retryable error", step, err)
							}
							requireNoError(t, deliver(direct))
							assertOrderCount(t, direct, id, 1)
							return sent.Load()
						}
						steps := run(0, faultproxy.None)
						if steps < 3 {
							t.Errorf("got %d requests, want at least 3", steps)
						}
						for step := int32(1); step <= steps; step++ {
							run(step, faultproxy.CutBefore)
							run(step, faultproxy.CutAfter)
						}
					})
				}
			}
		}
	}, testdb.Server)
}
