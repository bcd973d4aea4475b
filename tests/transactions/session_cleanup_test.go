package transactions

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// sessionChange is a statement whose effect on the connection survives a rollback, and its cleanup.
type sessionChange struct {
	change  string
	cleanup string
}

var sessionChanges = fixture.PerDatabase[[]sessionChange]{
	Postgres: []sessionChange{
		{change: "SELECT pg_advisory_lock(7)", cleanup: "SELECT pg_advisory_unlock(7)"},
		{change: "PREPARE one AS SELECT 1", cleanup: "DEALLOCATE one"},
	},
	MySQL: []sessionChange{
		{change: "SET FOREIGN_KEY_CHECKS = 0", cleanup: "SET FOREIGN_KEY_CHECKS = 1"},
		{change: "SELECT GET_LOCK(DATABASE(), 60)", cleanup: "DO RELEASE_LOCK(DATABASE())"},
		{change: "CREATE TEMPORARY TABLE staged (id int)", cleanup: "DROP TEMPORARY TABLE staged"},
	},
}

// around returns a store's function that runs work between the change and its deferred cleanup.
func (c sessionChange) around(work func(*gorm.DB) error) func(*gorm.DB) error {
	return func(db *gorm.DB) error {
		if err := db.Exec(c.change).Error; err != nil {
			return err
		}
		defer db.Exec(c.cleanup)
		return work(db)
	}
}

// standaloneEntryPoints begin their own transaction.
var standaloneEntryPoints = []string{"Do", "nested", "DoBatch", "Handler", "EventID", "IdempotencyKey"}

// assertDiscards checks that deliver makes a pool of one replace its connection.
func assertDiscards(t *testing.T, db *gorm.DB, what string, deliver func()) {
	t.Helper()
	before := fixture.SessionID(t, db)
	deliver()
	if fixture.SessionID(t, db) == before {
		t.Errorf("%s: the connection has returned to the pool", what)
	}
}

// loseDeadlock makes MySQL roll tx back. It chooses the transaction that has written fewer rows.
func loseDeadlock(t *testing.T, tx, other *gorm.DB) error {
	t.Helper()
	rival := other.WithContext(idempotency.WithoutScope(t.Context())).Begin()
	defer rival.Rollback()
	fixture.RequireNoError(t, rival.Create(make([]fixture.Order, 100)).Error)
	const update = "UPDATE contended SET n = n + 1 WHERE id = ?"
	fixture.MustExec(t, rival, update, 1)
	fixture.MustExec(t, tx, update, 2)
	rivalDone := make(chan error)
	go func() { rivalDone <- rival.Exec(update, 2).Error }()
	err := tx.Exec(update, 1).Error
	fixture.RequireNoError(t, <-rivalDone)
	return err
}

func TestConnectionIsDiscardedIfAFailedStatementPreventsItsCleanup(t *testing.T) {
	t.Parallel()
	fixture.EachOf(t, standaloneEntryPoints, func(t *testing.T, enter fixture.EntryPoint) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, MaxConns: 1})
		other := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		fixture.MustExec(t, db, "CREATE TABLE contended (id int PRIMARY KEY, n int)")
		fixture.MustExec(t, db, "INSERT INTO contended VALUES (1, 0), (2, 0)")
		fail := fixture.PerDatabase[func(*gorm.DB) error]{
			Postgres: func(tx *gorm.DB) error { return tx.Exec(fixture.InvalidInsert).Error },
			MySQL:    func(tx *gorm.DB) error { return loseDeadlock(t, tx, other) },
		}.Of(t)

		for _, c := range sessionChanges.Of(t) {
			for name, handler := range map[string]func(*gorm.DB) error{
				"tx":    func(tx *gorm.DB) error { return tx.Transaction(c.around(fail)) },
				"store": func(tx *gorm.DB) error { return db.WithContext(tx.Statement.Context).Transaction(c.around(fail)) },
			} {
				assertDiscards(t, db, c.change+" on "+name, func() {
					if enter(db, "e", handler) == nil {
						t.Error("got no error, want one")
					}
				})
			}
		}
	}, testdb.Server)
}

func TestConnectionIsDiscardedIfAContextEndsBeforeItsCleanup(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1})
		for _, c := range sessionChanges.Of(t) {
			assertDiscards(t, db, c.change+" with the caller's context", func() {
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				err := fixture.ViaDo(db.WithContext(ctx), "e", c.around(func(*gorm.DB) error {
					cancel()
					return ctx.Err()
				}))
				fixture.AssertError(t, err, context.Canceled)
			})
			assertDiscards(t, db, c.change+" with a store's context", func() {
				err := fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
					ctx, cancel := context.WithCancel(tx.Statement.Context)
					defer cancel()
					return c.around(func(*gorm.DB) error {
						cancel()
						return ctx.Err()
					})(db.WithContext(ctx))
				})
				fixture.AssertError(t, err, context.Canceled)
			})
		}
	}, testdb.Server)
}

// database/sql rejects the cleanup, although that has a live context, before it reaches the shared transaction.
func TestConnectionIsDiscardedIfAStoresTransactionExpiresBeforeItsCleanup(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1})
		assertDiscards(t, db, "after the cancellation", func() {
			err := fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
				ctx, cancel := context.WithCancel(tx.Statement.Context)
				defer cancel()
				own := db.WithContext(ctx).Begin().WithContext(context.WithoutCancel(ctx))
				return sessionChanges.Of(t)[0].around(func(*gorm.DB) error {
					cancel()
					fixture.Eventually(t, "the transaction has ended", func() bool { return own.Exec("SELECT 1").Error != nil })
					return ctx.Err()
				})(own)
			})
			fixture.AssertError(t, err, context.Canceled)
		})
	}, testdb.Server)
}

func TestConnectionIsDiscardedIfItsHandlerTimesOutBeforeTheCleanup(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1, Config: idempotency.Config{HandlerTimeout: 200 * time.Millisecond}})
		var changed int
		fixture.Eventually(t, "the change precedes the timeout", func() bool {
			session := fixture.SessionID(t, db)
			err := fixture.ViaDo(db, "e", sessionChanges.Of(t)[0].around(func(tx *gorm.DB) error {
				changed = session
				<-tx.Statement.Context.Done()
				return nil
			}))
			fixture.AssertError(t, err, context.DeadlineExceeded)
			return changed != 0
		})
		if fixture.SessionID(t, db) == changed {
			t.Error("the connection has returned to the pool")
		}
	}, testdb.Server)
}

func TestConnectionIsDiscardedAfterACommitWithoutItsCleanup(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1})
		store := sessionChanges.Of(t)[0].around(func(tx *gorm.DB) error { return tx.Exec(fixture.InvalidInsert).Error })
		assertDiscards(t, db, "after the commit", func() {
			fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
				fixture.RequireSQLState(t, tx.Transaction(store), "23502")
				return fixture.WriteOrder(tx)
			}))
		})
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.AbortOnError)
}

func TestConnectionIsDiscardedIfItsCleanupIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1})
		c := sessionChange{change: "CREATE TEMPORARY TABLE staged (id int)", cleanup: "DROP TABLE staged"}
		assertDiscards(t, db, c.cleanup, func() {
			fixture.AssertError(t, fixture.ViaDo(db, "e", c.around(fixture.WriteOrder)), idempotency.ErrRefused)
		})
	}, testdb.MySQL)
}

func TestConnectionIsKeptIfItsCleanupRuns(t *testing.T) {
	t.Parallel()
	fixture.EachOf(t, standaloneEntryPoints, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1})
		session := fixture.SessionID(t, db)
		for i, c := range sessionChanges.Of(t) {
			for name, work := range map[string]func(*gorm.DB) error{
				"success":   fixture.WriteOrder,
				"skip":      func(*gorm.DB) error { return idempotency.ErrSkip },
				"not found": func(tx *gorm.DB) error { return tx.Take(&fixture.Order{}, -1).Error },
				"recovery":  fixture.ContinueAfter(t, fixture.InvalidInsert),
				"failure": func(tx *gorm.DB) error {
					return errors.Join(fixture.ContinueAfter(t, fixture.InvalidInsert)(tx), gorm.ErrInvalidData)
				},
			} {
				err := enter(db, fmt.Sprint(name, i), c.around(work))
				if fixture.SessionID(t, db) != session {
					t.Fatalf("%s, %s (%v): the connection was discarded", c.change, name, err)
				}
			}
		}
	}, testdb.Server)
}

// On MySQL, the claim of an inner call also intercepts the release of the connection, and then stops doing so.
func TestSessionChangeDuringInnerCallsIsNoticed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1})
		deliver := func() {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			err := fixture.ViaDo(db.WithContext(ctx), "e", func(tx *gorm.DB) error {
				defer cancel()
				return fixture.RunConcurrently(4, func(i int) error {
					if i == 2 {
						return tx.Exec(sessionChanges.Of(t)[0].change).Error
					}
					return fixture.ViaDo(tx, fmt.Sprint(i), fixture.NoopHandler)
				})
			})
			fixture.AssertError(t, err, context.Canceled)
		}
		for range 10 {
			assertDiscards(t, db, "after the cancellation", deliver)
		}
	}, testdb.Server)
}

func TestApplicationsOwnConnectionIsNotDiscarded(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		c := sessionChanges.Of(t)[0]
		fixture.RequireNoError(t, db.Connection(func(conn *gorm.DB) error {
			conn = conn.Session(&gorm.Session{NewDB: true})
			err := fixture.ViaDo(conn, "e", c.around(func(tx *gorm.DB) error { return tx.Exec("COMMIT").Error }))
			fixture.AssertError(t, err, idempotency.ErrRefused)
			return conn.Exec(c.cleanup).Error
		}))
	}, testdb.Server)
}
