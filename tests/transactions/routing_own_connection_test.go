package transactions

import (
	"errors"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// In these tests a request has one connection, as for a tenant or a session lock. The call and the stores share its handle.

// deliverOnConnection delivers the event "e" on one connection, and passes that connection's handle to the handler too.
func deliverOnConnection(db *gorm.DB, handler func(conn, tx *gorm.DB) error) error {
	return db.Connection(func(conn *gorm.DB) error {
		conn = conn.Session(&gorm.Session{NewDB: true})
		return fixture.ViaDo(conn, "e", func(tx *gorm.DB) error { return handler(conn.WithContext(tx.Statement.Context), tx) })
	})
}

func TestTransactionOnTheDeliverysConnectionIsRejectedWithItsCause(t *testing.T) {
	t.Parallel()
	// MySQL commits at a second BEGIN, and so stores incomplete keys.
	cases := map[string]struct {
		store    func(conn *gorm.DB) error
		wantKeys fixture.PerDatabase[int]
	}{
		"Transaction": {
			store:    writeInTransaction,
			wantKeys: fixture.PerDatabase[int]{Postgres: 0, MySQL: 1},
		},
		"CreateInBatches": {
			store:    func(conn *gorm.DB) error { return chainWrites["CreateInBatches"](conn, "e") },
			wantKeys: fixture.PerDatabase[int]{Postgres: 0, MySQL: 1},
		},
		"a careless Begin": {
			store: func(conn *gorm.DB) error {
				tx := conn.Begin()
				_ = fixture.WriteOrder(tx)
				tx.Commit()
				return nil
			},
			wantKeys: fixture.PerDatabase[int]{Postgres: 0, MySQL: 1},
		},
		"in an inner call": {
			store: func(conn *gorm.DB) error {
				return fixture.ViaDo(conn, "inner", func(tx *gorm.DB) error { return writeInTransaction(conn.WithContext(tx.Statement.Context)) })
			},
			wantKeys: fixture.PerDatabase[int]{Postgres: 0, MySQL: 2},
		},
	}
	testdb.Each(t, func(t *testing.T) {
		for name, c := range cases {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				db := fixture.OpenDB(t, fixture.DBOptions{})
				err := deliverOnConnection(db, func(conn, _ *gorm.DB) error { return c.store(conn) })
				var rejection *idempotency.RefusedError
				if !errors.As(err, &rejection) {
					t.Fatalf("got error %v, want a RefusedError", err)
				}
				for _, want := range []string{"the delivery's own connection", "gormDB.WithContext(tx.Statement.Context)"} {
					if !strings.Contains(rejection.Reason, want) {
						t.Errorf("got the reason %q, want it to contain %q", rejection.Reason, want)
					}
				}
				fixture.AssertOrderCount(t, db, "e", 0)
				fixture.AssertKeyCount(t, db, "s", c.wantKeys.Of(t))
			})
		}
	}, testdb.Server)
}

func TestSQLiteRejectsATransactionOnTheDeliverysConnection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireRolledBack(t, db, deliverOnConnection(db, func(conn, _ *gorm.DB) error { return writeInTransaction(conn) }))
	}, testdb.SQLite)
}

func TestRemedyForATransactionOnTheDeliverysConnection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		err := deliverOnConnection(db, func(conn, tx *gorm.DB) error {
			store := db.WithContext(tx.Statement.Context)
			if got, want := fixture.SessionID(t, store), fixture.SessionID(t, conn); got != want {
				t.Errorf("got session %d, want the request's, %d", got, want)
			}
			begun := store.Begin()
			fixture.AssertNoError(t, errors.Join(fixture.WriteOrder(begun), begun.Commit().Error))
			fixture.AssertNoError(t, errors.Join(writeInTransaction(store), fixture.WriteOrder(conn)))
			fixture.AssertOrderCount(t, tx, "e", 3)
			return fixture.ErrRollback
		})
		fixture.RequireError(t, err, fixture.ErrRollback)
		fixture.RequireRolledBack(t, db, err)
	})
}
