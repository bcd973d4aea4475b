//go:build exhaustive

package decisions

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
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// GitHub does not redeliver, so the endpoint retries. Wherever the database connection is cut, and however the handler
// writes, the event is processed exactly once.
func TestEndpointRetriesConnectionLossAtEveryStep(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		insert := fixture.RawOrderInsert.Of(t)
		for way, write := range map[string]func(db, tx *gorm.DB, id string) error{
			"tx": func(_, tx *gorm.DB, id string) error { return fixture.PlaceOrder(id)(tx) },
			"a store": func(db, tx *gorm.DB, id string) error {
				return fixture.GlobalHandle(db, tx).Transaction(func(tx *gorm.DB) error { return fixture.InsertOrder(tx, id) })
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
				_, err := idempotency.Do(tx, "inner", id, nil, fixture.PlaceOrder(id))
				return err
			},
		} {
			for name, openFaulty := range fixture.FaultyOpeners.Of(t) {
				t.Run(way+", "+name, func(t *testing.T) {
					t.Parallel()
					dsn := testdb.Of(t).DSN(t)
					direct := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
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
							if got := fixture.CountOrders(t, direct, id); status/100 != 2 || got != 1 {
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
	fixture.RequireNoError(t, err)
	conn, err := pool.Conn(t.Context())
	fixture.RequireNoError(t, err)
	lock := fixture.PerDatabase[string]{
		Postgres: "BEGIN; LOCK TABLE idempotency_keys IN SHARE MODE",
		MySQL:    "LOCK TABLES idempotency_keys WRITE",
		SQLite:   "BEGIN IMMEDIATE",
	}
	_, err = conn.ExecContext(t.Context(), lock.Of(t))
	fixture.RequireNoError(t, err)
	unlock = sync.OnceFunc(func() {
		release := fixture.PerDatabase[string]{Postgres: "ROLLBACK", MySQL: "UNLOCK TABLES", SQLite: "ROLLBACK"}
		_, err := conn.ExecContext(context.Background(), release.Of(t))
		fixture.AssertNoError(t, errors.Join(err, conn.Close()))
	})
	t.Cleanup(unlock)
	return unlock
}

// The lock stands for maintenance that takes longer than one claim waits, but not as long as GitHub does.
func TestEndpointOutlastsALockedKeyTable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: fixture.WithShortBusyTimeout(testdb.Of(t).DSN(t))})
		defer time.AfterFunc(7*time.Second, lockKeyTable(t, db)).Stop()
		var requests sync.WaitGroup
		for name, enter := range map[string]fixture.EntryPoint{"Handler": fixture.ViaRetryingHandler, "EventID": fixture.EntryPoints["EventID"]} {
			requests.Go(func() { fixture.AssertNoError(t, enter(db, name, fixture.WriteOrder)) })
		}
		requests.Wait()
		fixture.AssertOrderCount(t, db, "e", 2)
	})
}

func TestEndpointLogsTheBlockedClaimThatItGivesUp(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		lockKeyTable(t, fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}))
		var requests sync.WaitGroup
		for _, name := range []string{"Handler", "EventID", "IdempotencyKey"} {
			ctx, leave := context.WithCancel(t.Context())
			logs := &fixture.LogRecorder{}
			leaveAfterOneAttempt := idempotency.Config{Observe: func(context.Context, idempotency.Observation) { leave() }}
			db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: leaveAfterOneAttempt, GORM: gorm.Config{Logger: logs}})
			requests.Go(func() {
				fixture.AssertError(t, fixture.EntryPoints[name](db.WithContext(ctx), name, fixture.MustNotRun(t)), fixture.ErrNotAcknowledged)
				if lines := logs.LinesAt("warn webhook:", "error webhook:"); len(lines) != 1 || !strings.Contains(lines[0], "claim was blocked") {
					t.Errorf("%s: got the log %q, want the blocked claim", name, lines)
				}
			})
		}
		requests.Wait()
	}, testdb.PostgreSQL)
}
