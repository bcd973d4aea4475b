package tests

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// sessionChange is a statement whose effect on the connection survives a rollback, and its cleanup.
type sessionChange struct {
	change  string
	cleanup string
}

var sessionChanges = perDatabase[[]sessionChange]{
	postgres: []sessionChange{
		{change: "SELECT pg_advisory_lock(7)", cleanup: "SELECT pg_advisory_unlock(7)"},
		{change: "PREPARE one AS SELECT 1", cleanup: "DEALLOCATE one"},
	},
	mysql: []sessionChange{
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
	before := sessionID(t, db)
	deliver()
	if sessionID(t, db) == before {
		t.Errorf("%s: the connection has returned to the pool", what)
	}
}

// loseDeadlock makes MySQL roll tx back. It chooses the transaction that has written fewer rows.
func loseDeadlock(t *testing.T, tx, other *gorm.DB) error {
	t.Helper()
	rival := other.WithContext(idempotency.WithoutScope(t.Context())).Begin()
	defer rival.Rollback()
	requireNoError(t, rival.Create(make([]order, 100)).Error)
	const update = "UPDATE contended SET n = n + 1 WHERE id = ?"
	mustExec(t, rival, update, 1)
	mustExec(t, tx, update, 2)
	rivalDone := make(chan error)
	go func() { rivalDone <- rival.Exec(update, 2).Error }()
	err := tx.Exec(update, 1).Error
	requireNoError(t, <-rivalDone)
	return err
}

func TestConnectionIsDiscardedIfAFailedStatementPreventsItsCleanup(t *testing.T) {
	t.Parallel()
	eachOf(t, standaloneEntryPoints, func(t *testing.T, enter entryPoint) {
		dsn := testdb.Of(t).DSN(t)
		db := openDB(t, dbOptions{dsn: dsn, maxConns: 1})
		other := openDB(t, dbOptions{dsn: dsn})
		mustExec(t, db, "CREATE TABLE contended (id int PRIMARY KEY, n int)")
		mustExec(t, db, "INSERT INTO contended VALUES (1, 0), (2, 0)")
		fail := perDatabase[func(*gorm.DB) error]{
			postgres: func(tx *gorm.DB) error { return tx.Exec(invalidInsert).Error },
			mysql:    func(tx *gorm.DB) error { return loseDeadlock(t, tx, other) },
		}.of(t)

		for _, c := range sessionChanges.of(t) {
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
		db := openDB(t, dbOptions{maxConns: 1})
		for _, c := range sessionChanges.of(t) {
			assertDiscards(t, db, c.change+" with the caller's context", func() {
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				err := viaDo(db.WithContext(ctx), "e", c.around(func(*gorm.DB) error {
					cancel()
					return ctx.Err()
				}))
				assertError(t, err, context.Canceled)
			})
			assertDiscards(t, db, c.change+" with a store's context", func() {
				err := viaDo(db, "e", func(tx *gorm.DB) error {
					ctx, cancel := context.WithCancel(tx.Statement.Context)
					defer cancel()
					return c.around(func(*gorm.DB) error {
						cancel()
						return ctx.Err()
					})(db.WithContext(ctx))
				})
				assertError(t, err, context.Canceled)
			})
		}
	}, testdb.Server)
}

// database/sql rejects the cleanup, although that has a live context, before it reaches the shared transaction.
func TestConnectionIsDiscardedIfAStoresTransactionExpiresBeforeItsCleanup(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{maxConns: 1})
		assertDiscards(t, db, "after the cancellation", func() {
			err := viaDo(db, "e", func(tx *gorm.DB) error {
				ctx, cancel := context.WithCancel(tx.Statement.Context)
				defer cancel()
				own := db.WithContext(ctx).Begin().WithContext(context.WithoutCancel(ctx))
				return sessionChanges.of(t)[0].around(func(*gorm.DB) error {
					cancel()
					eventually(t, "the transaction has ended", func() bool { return own.Exec("SELECT 1").Error != nil })
					return ctx.Err()
				})(own)
			})
			assertError(t, err, context.Canceled)
		})
	}, testdb.Server)
}

func TestConnectionIsDiscardedIfItsHandlerTimesOutBeforeTheCleanup(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{maxConns: 1, config: idempotency.Config{HandlerTimeout: 200 * time.Millisecond}})
		var changed int
		eventually(t, "the change precedes the timeout", func() bool {
			session := sessionID(t, db)
			err := viaDo(db, "e", sessionChanges.of(t)[0].around(func(tx *gorm.DB) error {
				changed = session
				<-tx.Statement.Context.Done()
				return nil
			}))
			assertError(t, err, context.DeadlineExceeded)
			return changed != 0
		})
		if sessionID(t, db) == changed {
			t.Error("the connection has returned to the pool")
		}
	}, testdb.Server)
}

func TestConnectionIsDiscardedAfterACommitWithoutItsCleanup(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{maxConns: 1})
		store := sessionChanges.of(t)[0].around(func(tx *gorm.DB) error { return tx.Exec(invalidInsert).Error })
		assertDiscards(t, db, "after the commit", func() {
			requireNoError(t, viaDo(db, "e", func(tx *gorm.DB) error {
				requireSQLState(t, tx.Transaction(store), "23502")
				return writeOrder(tx)
			}))
		})
		assertOrderCount(t, db, "e", 1)
	}, testdb.AbortOnError)
}

func TestConnectionIsDiscardedIfItsCleanupIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{maxConns: 1})
		c := sessionChange{change: "CREATE TEMPORARY TABLE staged (id int)", cleanup: "DROP TABLE staged"}
		assertDiscards(t, db, c.cleanup, func() { assertError(t, viaDo(db, "e", c.around(writeOrder)), idempotency.ErrRefused) })
	}, testdb.MySQL)
}

func TestConnectionIsKeptIfItsCleanupRuns(t *testing.T) {
	t.Parallel()
	eachOf(t, standaloneEntryPoints, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{maxConns: 1})
		session := sessionID(t, db)
		for i, c := range sessionChanges.of(t) {
			for name, work := range map[string]func(*gorm.DB) error{
				"success":   writeOrder,
				"skip":      func(*gorm.DB) error { return idempotency.ErrSkip },
				"not found": func(tx *gorm.DB) error { return tx.Take(&order{}, -1).Error },
				"recovery":  continueAfter(t, invalidInsert),
				"failure":   func(tx *gorm.DB) error { return errors.Join(continueAfter(t, invalidInsert)(tx), gorm.ErrInvalidData) },
			} {
				err := enter(db, fmt.Sprint(name, i), c.around(work))
				if sessionID(t, db) != session {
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
		db := openDB(t, dbOptions{maxConns: 1})
		deliver := func() {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			err := viaDo(db.WithContext(ctx), "e", func(tx *gorm.DB) error {
				defer cancel()
				return runConcurrently(4, func(i int) error {
					if i == 2 {
						return tx.Exec(sessionChanges.of(t)[0].change).Error
					}
					return viaDo(tx, fmt.Sprint(i), noopHandler)
				})
			})
			assertError(t, err, context.Canceled)
		}
		for range 10 {
			assertDiscards(t, db, "after the cancellation", deliver)
		}
	}, testdb.Server)
}

func TestApplicationsOwnConnectionIsNotDiscarded(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		c := sessionChanges.of(t)[0]
		requireNoError(t, db.Connection(func(conn *gorm.DB) error {
			conn = conn.Session(&gorm.Session{NewDB: true})
			err := viaDo(conn, "e", c.around(func(tx *gorm.DB) error { return tx.Exec("COMMIT").Error }))
			assertError(t, err, idempotency.ErrRefused)
			return conn.Exec(c.cleanup).Error
		}))
	}, testdb.Server)
}
