package transactions

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// sessionLock has the statements for a lock of a database session. Their parameter is the lock's number.
type sessionLock struct {
	lock   string
	unlock string
}

// The names of MySQL's locks are shared by all databases of a server.
var sessionLocks = fixture.PerDatabase[[]sessionLock]{
	Postgres: []sessionLock{
		{lock: "SELECT pg_try_advisory_lock(?)", unlock: "SELECT pg_catalog.pg_advisory_unlock(?)"},
		{lock: "SELECT pg_advisory_lock(1, ?)", unlock: "SELECT pg_advisory_unlock(1, ?)"},
		{lock: "SELECT pg_advisory_lock_shared(?)", unlock: "SELECT pg_advisory_unlock_shared(?)"},
		{lock: "SELECT pg_advisory_lock(?)", unlock: "SELECT pg_advisory_unlock_all(), ?::int"},
	},
	MySQL: []sessionLock{
		{lock: "SELECT GET_LOCK(CONCAT(DATABASE(), ?), 0)", unlock: "DO release_lock (CONCAT(DATABASE(), ?))"},
		{lock: "DO GET_LOCK(CONCAT(DATABASE(), ?), 10)", unlock: "SELECT RELEASE_ALL_LOCKS(), ?"},
	},
}

// around returns a store's function that runs work under a lock, and ignores the error of its release.
func (l sessionLock) around(number int, work func(*gorm.DB) error) func(*gorm.DB) error {
	return func(db *gorm.DB) error {
		if err := db.Exec(l.lock, number).Error; err != nil {
			return err
		}
		defer db.Exec(l.unlock, number)
		return work(db)
	}
}

// takeSessionLock takes a lock on a connection of its own, and keeps it until the test ends.
func takeSessionLock(t *testing.T, dsn string, number int) (taken bool) {
	t.Helper()
	other := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, MaxConns: 1})
	return fixture.QueryValue[bool](t, other, sessionLocks.Of(t)[0].lock, number)
}

func readOrders(db *gorm.DB) error { return db.Find(&[]fixture.Order{}).Error }

func writeAndDecline(db *gorm.DB) error {
	return errors.Join(fixture.InsertOrder(db, "declined"), fixture.ErrDeclined)
}

func assertEarlyUnlock(t *testing.T, err error) {
	t.Helper()
	if !errors.Is(err, fixture.ErrNotAcknowledged) {
		fixture.AssertMentions(t, err, "hold the lock around the whole call")
		fixture.AssertMentions(t, err, "session_locks_test.go:")
	}
	fixture.AssertDecision(t, err, idempotency.Retry)
}

func TestSessionLockReleasedAfterAWriteFailsTheDelivery(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		for _, l := range sessionLocks.Of(t) {
			for _, handle := range handlerHandles() {
				assertEarlyUnlock(t, enter(db, "e", func(tx *gorm.DB) error { return l.around(7, fixture.WriteOrder)(handle(db, tx)) }))
			}
		}
		fixture.AssertOrderCount(t, db, "e", 0)
		fixture.AssertKeyCount(t, db, "s", 0)
		if !takeSessionLock(t, dsn, 7) {
			t.Error("a pooled connection still holds the lock")
		}
	}, testdb.Server)
}

func TestEarlyReleaseOfASessionLockIsFoundInAnyShape(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		const contended = 9
		takeSessionLock(t, dsn, contended)
		l := sessionLocks.Of(t)[0]
		lockedWrite := l.around(7, fixture.WriteOrder)
		afterWrite := func(next func(*gorm.DB) error) func(*gorm.DB) error {
			return l.around(7, func(tx *gorm.DB) error { return errors.Join(fixture.WriteOrder(tx), next(tx)) })
		}
		for name, handler := range map[string]func(*gorm.DB) error{
			"no row changes":               l.around(7, func(tx *gorm.DB) error { return tx.Delete(&fixture.Order{}, -1).Error }),
			"another lock inside":          afterWrite(l.around(8, readOrders)),
			"the same lock inside":         afterWrite(l.around(7, readOrders)),
			"a failed attempt":             afterWrite(func(tx *gorm.DB) error { return tx.Exec(l.lock, contended).Error }),
			"around an inner call":         l.around(7, func(tx *gorm.DB) error { return fixture.ViaDo(tx, "inner", fixture.WriteOrder) }),
			"in a store's own transaction": func(tx *gorm.DB) error { return db.WithContext(tx.Statement.Context).Transaction(lockedWrite) },
			"on a store's connection": func(*gorm.DB) error {
				return db.Connection(func(conn *gorm.DB) error { return lockedWrite(conn.Session(&gorm.Session{NewDB: true})) })
			},
			"a rollback that spares the write": func(tx *gorm.DB) error {
				_ = tx.Transaction(func(*gorm.DB) error { return errors.Join(lockedWrite(db), fixture.ErrDeclined) })
				return nil
			},
			"a rollback that spares the transaction": func(tx *gorm.DB) error {
				_ = tx.Transaction(func(*gorm.DB) error { return errors.Join(db.Transaction(lockedWrite), fixture.ErrDeclined) })
				return nil
			},
		} {
			t.Run(name, func(t *testing.T) { assertEarlyUnlock(t, fixture.ViaDo(db, name, handler)) })
		}
		fixture.AssertOrderCount(t, db, "e", 0)
	}, testdb.Server, testdb.GoroutineFallback)
}

func TestWriteInsideAnotherStatementCountsUnderASessionLock(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		wrapper := fixture.PerDatabase[string]{
			Postgres: "DO $$ BEGIN %s; END $$",
			MySQL:    "SET STATEMENT max_statement_time = 60 FOR %s",
		}.Of(t)
		if db.Name() == "mysql" && !strings.Contains(fixture.QueryValue[string](t, db, "SELECT VERSION()"), "MariaDB") {
			t.Skip("only MariaDB has SET STATEMENT")
		}
		send := func(statement string) func(*gorm.DB) error {
			return func(tx *gorm.DB) error { return tx.Exec(fmt.Sprintf(wrapper, statement)).Error }
		}
		l := sessionLocks.Of(t)[0]
		assertEarlyUnlock(t, fixture.ViaDo(db, "write", l.around(7, send(insertOrderSQL))))
		fixture.AssertNoError(t, fixture.ViaDo(db, "no lock", send(insertOrderSQL)))
		read := fixture.PerDatabase[string]{Postgres: "PERFORM FROM orders FOR UPDATE", MySQL: "SELECT id FROM orders"}.Of(t)
		fixture.AssertNoError(t, fixture.ViaDo(db, "read", l.around(7, send(read))))
		if db.Name() == "postgres" {
			assertEarlyUnlock(t, fixture.ViaDo(db, "lock inside", send("PERFORM pg_advisory_lock(7); "+insertOrderSQL+"; PERFORM pg_advisory_unlock(7)")))
		}
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.Server)
}

func TestSessionLockThatCoversNoCommittedWriteIsAllowed(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		const contended = 9
		takeSessionLock(t, dsn, contended)
		for i, l := range sessionLocks.Of(t) {
			for name, program := range map[string]func(db *gorm.DB) error{
				"read": l.around(7, readOrders),
				"after a failed attempt": func(db *gorm.DB) error {
					attempt := db.Exec(sessionLocks.Of(t)[0].lock, contended)
					return errors.Join(attempt.Error, fixture.WriteOrder(db), sessionLocks.Of(t)[0].around(7, readOrders)(db))
				},
				"rollback under the lock": l.around(7, func(db *gorm.DB) error { return db.Transaction(writeAndDecline) }),
				"rollback after the lock": func(db *gorm.DB) error { return db.Transaction(l.around(7, writeAndDecline)) },
				"failed inner call":       func(db *gorm.DB) error { return fixture.ViaDo(db, "inner", l.around(7, writeAndDecline)) },
				"inner call that reads": l.around(7, func(db *gorm.DB) error {
					return fixture.ViaDo(db, fmt.Sprint("inner", fixture.CountOrders(t, db, "e")), fixture.RespondJSON("ok"))
				}),
			} {
				for handleName, handle := range handlerHandles() {
					id := fmt.Sprint(name, ", ", handleName, ", ", i)
					err := enter(db, id, func(tx *gorm.DB) error {
						fixture.AssertNoError(t, fixture.WriteOrder(tx))
						if err := program(handle(db, tx)); !errors.Is(err, fixture.ErrDeclined) {
							fixture.AssertNoError(t, err)
						}
						return fixture.WriteOrder(tx)
					})
					if err != nil {
						t.Errorf("%s: %v", id, err)
					}
				}
			}
		}
		fixture.AssertOrderCount(t, db, "declined", 0)
	}, testdb.Server)
}

// The rollback removes the write, so no update is lost.
func TestHandlersErrorStandsAfterTheReleaseOfASessionLock(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for _, result := range []error{fixture.ErrDeclined, idempotency.ErrSkip, idempotency.Permanent(fixture.ErrDeclined)} {
			err := fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
				fixture.AssertNoError(t, sessionLocks.Of(t)[0].around(7, fixture.WriteOrder)(tx))
				return result
			})
			fixture.AssertError(t, err, result)
			fixture.AssertDecision(t, err, idempotency.Decide(result))
		}
	}, testdb.Server)
}

func TestSessionLockAroundTheCallIsAllowed(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		l := sessionLocks.Of(t)[0]
		fixture.RequireNoError(t, db.Connection(func(conn *gorm.DB) error {
			return l.around(7, func(conn *gorm.DB) error {
				return errors.Join(enter(conn, "same connection", fixture.WriteOrder), enter(db, "another connection", fixture.WriteOrder))
			})(conn.Session(&gorm.Session{NewDB: true}))
		}))
		fixture.AssertOrderCount(t, db, "e", 2)
	}, testdb.Server)
}

func TestHandlerMustNotReleaseItsCallersSessionLockAfterAWrite(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		l := sessionLocks.Of(t)[0]
		fixture.RequireNoError(t, db.Transaction(func(own *gorm.DB) error {
			fixture.MustExec(t, own, l.lock, 7)
			assertEarlyUnlock(t, fixture.ViaDo(own, "e", func(tx *gorm.DB) error {
				return errors.Join(fixture.WriteOrder(tx), tx.Exec(l.unlock, 7).Error)
			}))
			return fixture.ViaDo(own, "next", fixture.WriteOrder)
		}))
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.Server)
}

func TestEarlyReleaseOfASessionLockNamesTheStoresLineDespiteAPlugin(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, db.Use(&wrappingPlugin{}))
		assertEarlyUnlock(t, fixture.ViaDo(db, "e", sessionLocks.Of(t)[0].around(7, fixture.WriteOrder)))
	}, testdb.Server)
}
