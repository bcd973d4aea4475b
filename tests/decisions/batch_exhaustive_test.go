//go:build exhaustive

package decisions

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// Batches, standalone calls and joined calls deliver the same events concurrently, and some handlers fail.
func TestOverlappingBatches(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		events := fixture.NumberedEvents(1200)
		// On MySQL, a claim can wait in the server, so transactions that claim several keys can deadlock.
		isDeadlock := func(err error) bool {
			var server *mysql.MySQLError
			return errors.As(err, &server) && server.Number == 1213 && idempotency.Transient(err)
		}
		var senders sync.WaitGroup
		for range 3 {
			db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, MaxConns: 4}) // Each pool simulates a process.
			for range 2 {
				senders.Go(func() {
					for range 3 {
						shuffled := slices.Clone(events)
						rand.Shuffle(len(shuffled), func(i, j int) { shuffled[i], shuffled[j] = shuffled[j], shuffled[i] })
						_, err := idempotency.DoBatch(db, "s", shuffled[:700], func(tx *gorm.DB, fresh []idempotency.Event) error {
							err := fixture.PlaceOrders(tx, fresh)
							if rand.IntN(20) == 0 {
								err = errors.Join(err, fixture.ErrRollback)
							}
							return err
						})
						expected := errors.Is(err, idempotency.ErrInFlight) || errors.Is(err, fixture.ErrRollback) || isDeadlock(err)
						if err != nil && !expected {
							t.Error(err)
						}
					}
				})
			}
			senders.Go(func() {
				for range 20 {
					err := db.Transaction(func(tx *gorm.DB) error {
						for range 5 {
							id := events[rand.IntN(len(events))].ID
							if _, err := idempotency.Do(tx, "s", id, nil, fixture.PlaceOrder(id)); err != nil && !errors.Is(err, idempotency.ErrInFlight) {
								return err
							}
						}
						return nil
					})
					isSnapshotConflict := fixture.DriverErrorCode(err) == "1020" && idempotency.Transient(err)
					if !isDeadlock(err) && !isSnapshotConflict {
						fixture.AssertNoError(t, err)
					}
				}
			})
		}
		senders.Wait()
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		results, err := idempotency.DoBatch(db, "s", events, fixture.PlaceOrders)
		if err != nil || len(results) != len(events) {
			t.Errorf("final delivery: got %d results, %v; want %d", len(results), err, len(events))
		}
		fixture.AssertAppliedOnce(t, db, events)
	})
}

func TestSystemicFailureBoundsBisection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		interrupted := map[string]string{
			"postgres": "DO $$ BEGIN RAISE query_canceled; END $$",
			"mysql":    "SIGNAL SQLSTATE '70100' SET MYSQL_ERRNO = 1114",
			"sqlite":   "PRAGMA max_page_count = 200; INSERT INTO orders (event) VALUES (zeroblob(1000000))",
		}[testdb.Of(t).Name]
		for name, fault := range map[string]func(*gorm.DB) error{
			"missing table":   func(tx *gorm.DB) error { return tx.Exec("DELETE FROM missing").Error },
			"interrupted":     func(tx *gorm.DB) error { return tx.Exec(interrupted).Error },
			"handler timeout": func(*gorm.DB) error { return store.ErrHandlerTimeout },
		} {
			t.Run(name, func(t *testing.T) {
				db := fixture.OpenDB(t, fixture.DBOptions{})
				events := fixture.NumberedEvents(64)
				bad := events
				calls := 0
				handler := func(tx *gorm.DB, fresh []idempotency.Event) error {
					calls++
					if containsEvent(bad, fresh[0]) {
						return fault(tx)
					}
					return fixture.PlaceOrders(tx, fresh)
				}
				results, _ := idempotency.DoBatch(db, "s", events, handler)
				if calls > 20 {
					t.Errorf("got %d handler calls, want at most 20", calls)
				}
				for i, result := range results {
					if !fixture.IsRedelivered(result.Err) {
						t.Fatalf("event %d: got %v, want a retryable error", i, result.Err)
					}
				}

				bad = events[:61]
				_, _ = idempotency.DoBatch(db, "s", events, handler)
				requireAppliedInOrder(t, db, events[61:])
			})
		}
	})
}

// The client has dropped the connection, but the server holds the keys until the statement ends.
func TestBatchWaitsForItsInterruptedTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		slow := "DO SLEEP(1)"
		if testdb.Of(t).Has(testdb.PostgreSQL) {
			slow = "DO $$ BEGIN PERFORM pg_sleep(1); EXCEPTION WHEN query_canceled THEN PERFORM pg_sleep(1); END $$"
		}
		db := fixture.OpenDB(t, fixture.DBOptions{})
		events := fixture.NumberedEvents(4)
		calls := 0
		_, err := idempotency.DoBatch(db, "s", events, func(tx *gorm.DB, fresh []idempotency.Event) error {
			calls++
			switch calls {
			case 1:
				return fixture.ErrRollback
			case 2:
				ctx, cancel := context.WithTimeout(tx.Statement.Context, 100*time.Millisecond)
				defer cancel()
				return errors.Join(tx.WithContext(ctx).Exec(slow).Error, fixture.ErrRollback)
			}
			return fixture.PlaceOrders(tx, fresh)
		}, idempotency.WithWait(fixture.LongTimeout))
		fixture.RequireNoError(t, err)
		requireAppliedInOrder(t, db, events)
	}, testdb.RowLocks)
}

// One slow event must not use up the attempts of the others.
func TestDecideDoesNotCountABatchThatWasNotBisected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		results, _ := idempotency.DoBatch(db.WithContext(ctx), "s", fixture.EventsOf("a", "slow"), func(*gorm.DB, []idempotency.Event) error {
			<-ctx.Done()
			return ctx.Err()
		})
		fixture.AssertDecision(t, results[0].Err, idempotency.Pause)
	})
}
