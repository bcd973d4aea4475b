package transactions

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// In these tests, a handler happens to be the first user of a background worker, and starts it.

func TestWorkersRowsOutliveTheHandler(t *testing.T) {
	t.Parallel()
	// In a joined or nested call, the worker's read waits for the handler instead.
	fixture.EachOf(t, []string{"Do", "DoBatch", "Handler", "EventID", "IdempotencyKey"}, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1})
		fixture.RequireNoError(t, db.Create(make([]fixture.Order, 100)).Error)
		for i, result := range []error{nil, idempotency.ErrSkip, fixture.ErrDeclined} {
			var refresher worker
			var rows *sql.Rows
			err := enter(db, fmt.Sprint(i), func(*gorm.DB) error {
				refresher = startWorker(t)
				fixture.AssertNoError(t, refresher.run(func(db *gorm.DB) (err error) {
					rows, err = db.Model(&fixture.Order{}).Rows() // The next job closes them.
					return err
				}, db))
				return result
			})
			if err != nil {
				fixture.RequireFailure(t, err, result)
			}
			read := 0
			err = refresher.run(func(*gorm.DB) error {
				defer rows.Close()
				for rows.Next() {
					read++
				}
				return rows.Err()
			}, db)
			if read != 100 || err != nil {
				t.Errorf("after %v: got %d rows and error %v, want 100 rows", result, read, err)
			}
		}
	}, testdb.GoroutineFallback)
}

// Each read runs in the transaction before its rollback, or on the pool after it.
func TestWorkersReadThatRacesWithASkipSucceeds(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		fixture.WithFakeTime(t, fixture.DBOptions{}, func(t *testing.T, db *gorm.DB) {
			fixture.RequireNoError(t, db.Create(make([]fixture.Order, 100)).Error)
			for range 50 {
				started := make(chan struct{})
				finished := make(chan error)
				fixture.AssertError(t, fixture.ViaDo(db, "e", func(*gorm.DB) error {
					go func() {
						first := readOrders(db)
						close(started)
						finished <- errors.Join(first, readOrders(db), readOrders(db))
					}()
					<-started
					return idempotency.ErrSkip
				}), idempotency.ErrSkip)
				fixture.AssertNoError(t, <-finished)
			}
		})
	}, testdb.GoroutineFallback)
}

// The read cannot be told from one of a fan-out, which needs the handler's connection if the pool has no other. The drivers end a
// statement by closing its connection.
func TestWorkersTimeoutFailsTheHandlerUnlessItHasWithoutScope(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenWallets(t, fixture.DBOptions{DSN: dsn})
		migration := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}).Begin()
		defer migration.Rollback()
		fixture.MustExec(t, migration, fixture.PerDatabase[string]{Postgres: "LOCK TABLE wallets", MySQL: "LOCK TABLES wallets WRITE"}.Of(t))
		defer migration.Exec(fixture.PerDatabase[string]{Postgres: "SELECT 1", MySQL: "UNLOCK TABLES"}.Of(t))
		deliver := func(workerCtx context.Context, id string) error {
			return fixture.ViaDo(db, id, func(tx *gorm.DB) error {
				fixture.AssertError(t, startWorker(t).run(func(db *gorm.DB) error {
					ctx, cancel := context.WithTimeout(workerCtx, 200*time.Millisecond)
					defer cancel()
					return db.WithContext(ctx).Find(&[]fixture.Wallet{}).Error
				}, db), context.DeadlineExceeded)
				return fixture.WriteOrder(tx)
			})
		}
		if err := deliver(context.Background(), "e"); !fixture.IsRedelivered(err) {
			t.Errorf("got %v, want an error that asks for a retry", err)
		}
		fixture.AssertNoKey(t, db, "s", "e")
		fixture.RequireNoError(t, deliver(idempotency.WithoutScope(context.Background()), "next"))
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.Server, testdb.GoroutineFallback)
}

// The batch cannot be told from a late write of the handler's own. A skip stores no key, so each duplicate would repeat that write.
func TestWorkersFirstWriteAfterASkipIsRejectedUnlessItHasWithoutScope(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		startLogger := func() (logger worker) {
			fixture.RequireError(t, fixture.ViaDo(db, "e", func(*gorm.DB) error {
				logger = startWorker(t)
				return idempotency.ErrSkip
			}), idempotency.ErrSkip)
			return logger
		}
		flush := func(db *gorm.DB) error { return fixture.InsertOrder(db, "batch") }

		logger := startLogger()
		err := logger.run(flush, db)
		assertRejectedFor(t, err, "e")
		fixture.AssertMentions(t, err, "WithoutScope")
		fixture.AssertOrderCount(t, db, "batch", 0)
		fixture.AssertNoError(t, logger.run(flush, db))

		fixture.AssertNoError(t, startLogger().run(flush, db.WithContext(idempotency.WithoutScope(context.Background()))))
		fixture.AssertOrderCount(t, db, "batch", 2)
	}, testdb.GoroutineFallback)
}
