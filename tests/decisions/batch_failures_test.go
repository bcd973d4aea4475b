package decisions

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// lockBatchRow locks the only row of a new table, stock, in the transaction that it returns.
func lockBatchRow(t *testing.T, db *gorm.DB) *gorm.DB {
	t.Helper()
	fixture.MustExec(t, db, "CREATE TABLE stock (n int)")
	fixture.MustExec(t, db, "INSERT INTO stock VALUES (0)")
	locker := db.Begin()
	t.Cleanup(func() { locker.Rollback() })
	fixture.MustExec(t, locker, "UPDATE stock SET n = 1")
	return locker
}

func TestLockTimeoutFailsOneEventOfBatch(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, report := range map[string]func(error) error{
			"returned": func(err error) error { return err },
			"hidden":   func(error) error { return fixture.ErrRollback },
			"ignored":  func(error) error { return nil },
		} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				db := fixture.OpenDB(t, fixture.DBOptions{})
				lockBatchRow(t, db)
				events := descendingEvents(4)
				results, _ := idempotency.DoBatch(db, "s", events, func(tx *gorm.DB, fresh []idempotency.Event) error {
					if err := fixture.PlaceOrders(tx, fresh); err != nil || !containsEvent(fresh, events[1]) {
						return err
					}
					fixture.MustExec(t, tx, testdb.Of(t).ShortLockWait)
					return report(tx.Exec("UPDATE stock SET n = 2").Error)
				}, idempotency.WithWait(0))
				fixture.AssertOutcomes(t, results, "new failed new new")
				requireAppliedInOrder(t, db, slices.Delete(events, 1, 2))
			})
		}
	}, testdb.RowLocks)
}

func TestBatchRetriesBrieflyLockedRowInOrder(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		locker := lockBatchRow(t, db)
		events := descendingEvents(2)
		calls := 0
		_, err := idempotency.DoBatch(db, "s", events, func(tx *gorm.DB, fresh []idempotency.Event) error {
			if err := fixture.PlaceOrders(tx, fresh); err != nil || !containsEvent(fresh, events[0]) {
				return err
			}
			calls++
			if calls == 3 {
				locker.Rollback()
			}
			return tx.Exec("SELECT n FROM stock FOR UPDATE NOWAIT").Error
		}, idempotency.WithWait(fixture.LongTimeout))
		fixture.RequireNoError(t, err)
		requireAppliedInOrder(t, db, events)
	}, testdb.RowLocks)
}

func TestErrorTextDoesNotFailWholeBatch(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		events := fixture.NumberedEvents(3)
		results, _ := idempotency.DoBatch(db, "s", events, func(tx *gorm.DB, fresh []idempotency.Event) error {
			if containsEvent(fresh, events[1]) {
				return fmt.Errorf("unknown status %q", "Error 1213 (40001): database is locked")
			}
			return fixture.PlaceOrders(tx, fresh)
		}, idempotency.WithWait(0))
		fixture.AssertOutcomes(t, results, "new failed new")
	})
}

func TestBatchReportsEveryFailure(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		conflict := batchConflict(t)
		for name, fault := range map[string]func(*gorm.DB, context.CancelFunc) error{
			"panic":            func(*gorm.DB, context.CancelFunc) error { panic(fixture.Secret) },
			"conflict":         func(tx *gorm.DB, _ context.CancelFunc) error { return conflict(tx) },
			"nested in flight": func(*gorm.DB, context.CancelFunc) error { return idempotency.ErrInFlight },
			"context ended": func(_ *gorm.DB, cancel context.CancelFunc) error {
				cancel()
				return nil
			},
		} {
			t.Run(name, func(t *testing.T) {
				observed := &fixture.ObservationRecorder{}
				db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Observe: observed.Add}})
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				func() {
					defer func() { _ = recover() }()
					_, _ = idempotency.DoBatch(db.WithContext(ctx), "s", fixture.NumberedEvents(9), func(tx *gorm.DB, _ []idempotency.Event) error {
						return fault(tx, cancel)
					}, idempotency.WithWait(0))
				}()
				if len(observed.OfKind(idempotency.Failed)) != 9 {
					t.Errorf("got observations %+v, want 9 failures", observed.All)
				}
				fixture.Eventually(t, "all failures are listed", func() bool { return len(fixture.ListFailures(t, db)) == 9 })
			})
		}
	})
}

func TestBatchCancelledWhileWaiting(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		observed := &fixture.ObservationRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Observe: observed.Add}})
		holdBatchKey(t, db, "held")
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		results, err := idempotency.DoBatch(db.WithContext(ctx), "s", fixture.EventsOf("held", "new"), func(tx *gorm.DB, _ []idempotency.Event) error {
			return idempotency.AfterCommit(tx, func(context.Context) { cancel() })
		}, idempotency.WithWait(fixture.LongTimeout))
		fixture.RequireError(t, err, context.Canceled)
		fixture.AssertOutcomes(t, results, "failed new")
		if len(observed.OfKind(idempotency.Failed)) != 1 {
			t.Errorf("got observations %+v, want 1 failure", observed.All)
		}
	})
}

// timeoutConnector counts connection attempts. It recognizes the batch by its deadline, because the writer of the
// failures table connects too. Without a Connector it simulates a dial timeout.
type timeoutConnector struct {
	driver.Connector

	deadline time.Time
	attempts atomic.Int32
}

func (*timeoutConnector) Driver() driver.Driver { return nil }

func (c *timeoutConnector) Connect(ctx context.Context) (driver.Conn, error) {
	if deadline, _ := ctx.Deadline(); deadline.Equal(c.deadline) {
		c.attempts.Add(1)
	}
	if c.Connector != nil {
		return c.Connector.Connect(ctx)
	}
	return nil, &net.OpError{Op: "dial", Err: os.ErrDeadlineExceeded}
}

func TestBatchDialsUnreachableServerOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		connector := &timeoutConnector{deadline: time.Now().Add(fixture.LongTimeout)}
		pool := sql.OpenDB(connector)
		defer pool.Close()
		dialect := mysql.New(mysql.Config{Conn: pool, SkipInitializeWithVersion: true})
		if testdb.Of(t).Has(testdb.PostgreSQL) {
			silent, err := net.Listen("tcp", "127.0.0.1:0")
			fixture.RequireNoError(t, err)
			defer silent.Close()
			config, err := pgx.ParseConfig("postgres://test@" + silent.Addr().String() + "?sslmode=disable")
			fixture.RequireNoError(t, err)
			config.ConnectTimeout = 20 * time.Millisecond
			connector.Connector = stdlib.GetConnector(*config)
			dialect = postgres.New(postgres.Config{Conn: pool})
		}
		db, err := gorm.Open(dialect, &gorm.Config{Logger: logger.Discard, DisableAutomaticPing: true})
		fixture.RequireNoError(t, err)
		fixture.RequireNoError(t, db.Use(idempotency.New(testdb.Configure(t, idempotency.Config{}))))
		ctx, cancel := context.WithDeadline(t.Context(), connector.deadline)
		defer cancel()
		results, _ := idempotency.DoBatch(db.WithContext(ctx), "s", fixture.NumberedEvents(store.MaxBatch+1), fixture.PlaceOrders)
		var timeout net.Error
		if err := results[store.MaxBatch].Err; !errors.As(err, &timeout) || connector.attempts.Load() != 1 {
			t.Errorf("got %v after %d connection attempts, want a timeout after 1", err, connector.attempts.Load())
		}
	}, testdb.RowLocks)
}

// MySQL closes the connection when a statement exceeds max_allowed_packet, often before its error has arrived.
func TestBatchIsolatesAnEventThatBreaksTheConnection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const oversized = "SELECT 'oversized'"
		for name, openFaulty := range fixture.FaultyOpeners.Of(t) {
			t.Run(name, func(t *testing.T) {
				db, link := openFaulty(t, testdb.Of(t).DSN(t))
				link.Follow(func(query string) faultproxy.Fault {
					if query == oversized {
						return faultproxy.CutBefore
					}
					return faultproxy.None
				})
				ctx, cancel := context.WithTimeout(t.Context(), fixture.LongTimeout)
				defer cancel()
				results, _ := idempotency.DoBatch(db.WithContext(ctx), "s", fixture.EventsOf("a", "large", "b"), func(tx *gorm.DB, fresh []idempotency.Event) error {
					if containsEvent(fresh, idempotency.Event{ID: "large"}) {
						return tx.Exec(oversized).Error
					}
					return fixture.PlaceOrders(tx, fresh)
				}, idempotency.WithWait(fixture.LongTimeout))
				fixture.AssertOutcomes(t, results, "new failed new")
			})
		}
	}, testdb.Server)
}
