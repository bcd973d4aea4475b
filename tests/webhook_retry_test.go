package tests

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// deliverFromGitHub delivers an event once, as GitHub does, and returns the status. The stored event ID is id + " 1".
func deliverFromGitHub(db *gorm.DB, id string, handle func(tx *gorm.DB) error) int {
	r := gormtest.GitHub(1).Request("secret")
	w := httptest.NewRecorder()
	r.Header.Set("X-Github-Delivery", id)
	r.Header.Set("X-Github-Hook-Id", "1")
	webhook.Handler(db, webhook.GitHub("secret"), func(tx *gorm.DB, _ webhook.Event) error { return handle(tx) }).ServeHTTP(w, r)
	return w.Code
}

// GitHub does not redeliver, so the endpoint retries. Wherever the database connection is cut, and however the handler
// writes, the event is processed exactly once.
func TestEndpointRetriesConnectionLossAtEveryStep(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		insert := rawOrderInsert.of(t)
		for way, write := range map[string]func(db, tx *gorm.DB, id string) error{
			"tx": func(_, tx *gorm.DB, id string) error { return placeOrder(id)(tx) },
			"a store": func(db, _ *gorm.DB, id string) error {
				return db.Transaction(func(tx *gorm.DB) error { return insertOrder(tx, id) })
			},
			"a row": func(_, tx *gorm.DB, id string) error {
				if testdb.Of(t).Has(testdb.MySQL) { // MySQL has no RETURNING.
					return errors.Join(tx.Exec(insert, id).Error, tx.Raw("SELECT LAST_INSERT_ID()").Row().Scan(new(int)))
				}
				return tx.Raw(insert+" RETURNING id", id).Row().Scan(new(int))
			},
			"a job queue": func(_, tx *gorm.DB, id string) error {
				plain, err := idempotency.Tx(tx)
				if err == nil {
					_, err = plain.ExecContext(tx.Statement.Context, insert, id)
				}
				return err
			},
			"a nested call": func(_, tx *gorm.DB, id string) error {
				_, err := idempotency.Do(tx, "inner", id, nil, placeOrder(id))
				return err
			},
		} {
			for name, openFaulty := range faultyOpeners.of(t) {
				t.Run(way+", "+name, func(t *testing.T) {
					t.Parallel()
					dsn := testdb.Of(t).DSN(t)
					direct := openDB(t, dbOptions{dsn: dsn})
					db, proxy := openFaulty(t, dsn)
					reached := true
					for step := int32(1); reached; step++ {
						for _, fault := range []faultproxy.Fault{faultproxy.CutBefore, faultproxy.CutAfter} {
							var sent atomic.Int32
							var cut atomic.Value
							proxy.Follow(func(sql string) faultproxy.Fault {
								if sql == faultproxy.Cancel || sent.Add(1) != step {
									return faultproxy.None
								}
								cut.Store(sql)
								return fault
							})
							id := fmt.Sprint(step, "-", fault)
							status := deliverFromGitHub(db, id, func(tx *gorm.DB) error { return write(db, tx, id) })
							if got := countOrders(t, direct, id); status/100 != 2 || got != 1 {
								t.Errorf("cut at %.40q: got status %d and %d orders, want 2xx and 1", cut.Load(), status, got)
							}
							reached = cut.Load() != nil
						}
					}
				})
			}
		}
	}, testdb.Server)
}

// The server may detect a lost connection later than the client. Until then the failed attempt holds the key.
func TestEndpointWaitsForItsOwnLostAttempt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		var lost *keyHolder
		other := openDB(t, dbOptions{dsn: dsn})
		db := openDB(t, dbOptions{
			dsn: dsn,
			config: idempotency.Config{
				Wait: -1,
				Observe: func(_ context.Context, o idempotency.Observation) {
					if o.Kind == idempotency.Failed {
						lost = holdKey(t, other, o.Source, o.EventID, nil)
					} else {
						lost.release(errRollback)
					}
				},
			},
		})
		status := deliverFromGitHub(db, "e", func(tx *gorm.DB) error {
			if lost == nil {
				connectionLost := perDatabase[string]{
					postgres: "DO $$ BEGIN RAISE SQLSTATE '08006'; END $$",
					mysql:    "SIGNAL SQLSTATE '08S01' SET MYSQL_ERRNO = 1053",
				}
				return tx.Exec(connectionLost.of(t)).Error
			}
			return placeOrder("e")(tx)
		})
		if status != http.StatusCreated {
			t.Errorf("got status %d, want 201", status)
		}
		assertOrderCount(t, db, "e", 1)
	}, testdb.Server)
}
