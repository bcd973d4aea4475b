//go:build exhaustive

package tests

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// GitHub does not redeliver, so the endpoint retries. Wherever the database connection is cut, and however the handler
// writes, the event is processed exactly once.
func TestEndpointRetriesConnectionLossAtEveryStep(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		insert := rawOrderInsert.of(t)
		for way, write := range map[string]func(db, tx *gorm.DB, id string) error{
			"tx": func(_, tx *gorm.DB, id string) error { return placeOrder(id)(tx) },
			"a store": func(db, tx *gorm.DB, id string) error {
				return globalHandle(db, tx).Transaction(func(tx *gorm.DB) error { return insertOrder(tx, id) })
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

// lockKeyTable keeps all other sessions from claiming a key, until unlock is called.
func lockKeyTable(t *testing.T, db *gorm.DB) (unlock func()) {
	t.Helper()
	pool, err := db.DB()
	requireNoError(t, err)
	conn, err := pool.Conn(t.Context())
	requireNoError(t, err)
	lock := perDatabase[string]{
		postgres: "BEGIN; LOCK TABLE idempotency_keys IN SHARE MODE",
		mysql:    "LOCK TABLES idempotency_keys WRITE",
		sqlite:   "BEGIN IMMEDIATE",
	}
	_, err = conn.ExecContext(t.Context(), lock.of(t))
	requireNoError(t, err)
	unlock = sync.OnceFunc(func() {
		release := perDatabase[string]{postgres: "ROLLBACK", mysql: "UNLOCK TABLES", sqlite: "ROLLBACK"}
		_, err := conn.ExecContext(context.Background(), release.of(t))
		assertNoError(t, errors.Join(err, conn.Close()))
	})
	t.Cleanup(unlock)
	return unlock
}

// The lock stands for maintenance that takes longer than one claim waits, but not as long as GitHub does.
func TestEndpointOutlastsALockedKeyTable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{dsn: withShortBusyTimeout(testdb.Of(t).DSN(t))})
		defer time.AfterFunc(7*time.Second, lockKeyTable(t, db)).Stop()
		var requests sync.WaitGroup
		for name, enter := range map[string]entryPoint{"Handler": viaRetryingHandler, "EventID": entryPoints["EventID"]} {
			requests.Go(func() { assertNoError(t, enter(db, name, writeOrder)) })
		}
		requests.Wait()
		assertOrderCount(t, db, "e", 2)
	})
}

func TestEndpointLogsTheBlockedClaimThatItGivesUp(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		lockKeyTable(t, openDB(t, dbOptions{dsn: dsn}))
		var requests sync.WaitGroup
		for _, name := range []string{"Handler", "EventID", "IdempotencyKey"} {
			ctx, leave := context.WithCancel(t.Context())
			logs := &logRecorder{}
			leaveAfterOneAttempt := idempotency.Config{Observe: func(context.Context, idempotency.Observation) { leave() }}
			db := openDB(t, dbOptions{dsn: dsn, config: leaveAfterOneAttempt, gorm: gorm.Config{Logger: logs}})
			requests.Go(func() {
				assertError(t, entryPoints[name](db.WithContext(ctx), name, mustNotRun(t)), errNotAcknowledged)
				if lines := logs.linesAt("warn webhook:", "error webhook:"); len(lines) != 1 || !strings.Contains(lines[0], "claim was blocked") {
					t.Errorf("%s: got the log %q, want the blocked claim", name, lines)
				}
			})
		}
		requests.Wait()
	}, testdb.PostgreSQL)
}
