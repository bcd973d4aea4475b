package transactions

import (
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// In these tests, code ends a handler's transaction through a handle that the plugin cannot intercept.

var withoutWait = fixture.DBOptions{Config: idempotency.Config{Wait: -1}}

// twoWrites returns a careless handler that calls end between its writes.
func twoWrites(end func()) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		_ = fixture.InsertOrder(tx, "first")
		end()
		_ = fixture.InsertOrder(tx, "second")
		return nil
	}
}

// assertRetryMakesEachWriteOnce checks a delivery of twoWrites that has stored nothing.
func assertRetryMakesEachWriteOnce(t *testing.T, db *gorm.DB) {
	t.Helper()
	fixture.AssertKeyCount(t, db, "s", 0)
	fixture.RequireNoError(t, fixture.ViaDo(db, "e", twoWrites(func() {})))
	fixture.AssertOrderCount(t, db, "first", 1)
	fixture.AssertOrderCount(t, db, "second", 1)
}

// assertMidwayCommitIsNotAcknowledged checks a delivery of twoWrites whose transaction other code has tried to commit.
func assertMidwayCommitIsNotAcknowledged(t *testing.T, db *gorm.DB) {
	t.Helper()
	if !testdb.Of(t).Has(testdb.PostgreSQL) {
		err := fixture.ViaDo(db, "e", fixture.MustNotRun(t))
		if !errors.Is(err, idempotency.ErrInFlight) || !strings.Contains(err.Error(), "#incomplete-keys") {
			t.Errorf("the redelivery: got error %v, want an ErrInFlight that explains the incomplete key", err)
		}
		// These are the manual's steps.
		fixture.MustExec(t, db, "DELETE FROM orders")
		fixture.RequireNoError(t, idempotency.Forget(t.Context(), db, "s", "e"))
	}
	assertRetryMakesEachWriteOnce(t, db)
}

func TestCommitOfTheCallersTransactionIsNeverAcknowledged(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, withoutWait)
		err := db.Transaction(func(own *gorm.DB) error {
			return fixture.ViaDo(own, "e", func(tx *gorm.DB) error {
				return enter(tx.WithContext(tx.Statement.Context), "inner", twoWrites(func() { own.Commit() }))
			})
		})
		if err == nil || errors.Is(err, idempotency.ErrOutcomeUnknown) {
			t.Fatalf("got error %v, want a failure", err)
		}
		if fixture.QueryValue[int](t, db, "SELECT count(completed_at) FROM idempotency_keys") > 0 {
			t.Error("a key is complete")
		}
		fixture.MustExec(t, db, "DELETE FROM idempotency_keys WHERE event_id <> 'e'")
		assertMidwayCommitIsNotAcknowledged(t, db)
	})
}

func TestRawCommitOfTheCallersTransactionIsNeverAcknowledged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, withoutWait)
		own := db.Begin()
		defer own.Rollback()
		err := fixture.ViaDo(own, "e", func(tx *gorm.DB) error {
			fixture.AssertNoError(t, fixture.InsertOrder(tx, "first"))
			_ = execRaw(own, "COMMIT")
			return nil
		})
		if err == nil || !strings.Contains(err.Error(), "other code ended it") {
			t.Fatalf("got error %v, want one that names the cause", err)
		}
		assertMidwayCommitIsNotAcknowledged(t, db)
	})
}

func TestEndOfATransactionOnTheDeliverysConnectionIsNeverAcknowledged(t *testing.T) {
	t.Parallel()
	cases := map[string]struct {
		end   func(conn *gorm.DB)
		needs []testdb.Capability
		// commits reports whether the store sends a statement that commits.
		commits fixture.PerDatabase[bool]
	}{
		"a transaction that reads": {
			end: func(conn *gorm.DB) {
				_ = conn.Transaction(func(own *gorm.DB) error { return countOn(own.Table("orders")) })
			},
			needs:   []testdb.Capability{testdb.Server},
			commits: fixture.PerDatabase[bool]{Postgres: true, MySQL: true},
		},
		"Begin and Rollback": {
			end:     func(conn *gorm.DB) { conn.Begin().Rollback() },
			needs:   []testdb.Capability{testdb.Server},
			commits: fixture.PerDatabase[bool]{MySQL: true},
		},
		"raw COMMIT": {
			end:     func(conn *gorm.DB) { _ = execRaw(conn, "COMMIT") },
			commits: fixture.PerDatabase[bool]{Postgres: true, MySQL: true, SQLite: true},
		},
		"raw ROLLBACK": {
			end: func(conn *gorm.DB) { _ = execRaw(conn, "ROLLBACK") },
		},
	}
	handlers := map[string]func(end func()) func(*gorm.DB) error{
		"between two writes": twoWrites,
		"last": func(end func()) func(*gorm.DB) error {
			return func(tx *gorm.DB) error {
				defer end()
				return fixture.InsertOrder(tx, "first")
			}
		},
	}
	for name, c := range cases {
		for position, handler := range handlers {
			t.Run(name+", "+position, func(t *testing.T) {
				t.Parallel()
				testdb.Each(t, func(t *testing.T) {
					db := fixture.OpenDB(t, withoutWait)
					err := deliverOnConnection(db, func(conn, tx *gorm.DB) error {
						return handler(func() { c.end(conn) })(tx)
					})
					if err == nil || !strings.Contains(err.Error(), "other code ended it") {
						t.Fatalf("got error %v, want one that names the cause", err)
					}
					fixture.AssertOrderCount(t, db, "second", 0)
					if c.commits.Of(t) {
						assertMidwayCommitIsNotAcknowledged(t, db)
					} else {
						assertRetryMakesEachWriteOnce(t, db)
					}
				}, c.needs...)
			})
		}
	}
}

func TestIncompleteKeyIsListedAsAFailure(t *testing.T) {
	t.Parallel()
	fixture.EachOf(t, []string{"Do", "DoBatch", "Handler", "EventID"}, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Wait: time.Millisecond}})
		fixture.RequireNoError(t, enter(db, "e", fixture.NoopHandler))
		fixture.MustExec(t, db, "UPDATE idempotency_keys SET completed_at = NULL")
		fixture.RequireFailure(t, enter(db, "e", fixture.MustNotRun(t)), idempotency.ErrInFlight)
		fixture.Eventually(t, "the event is listed", func() bool {
			listed := fixture.ListFailures(t, db)
			return len(listed) == 1 && strings.Contains(listed[0], "writes may be missing")
		})
	})
}

// The guard against a midway COMMIT must not outlast a call, however that ends.
func TestCallerCommitsAfterAnyCall(t *testing.T) {
	t.Parallel()
	calls := map[string]func(own *gorm.DB){
		"success": func(own *gorm.DB) { _ = fixture.ViaDo(own, "new", fixture.WriteOrder) },
		"error": func(own *gorm.DB) {
			_ = fixture.ViaDo(own, "error", func(*gorm.DB) error { return fixture.ErrRollback })
		},
		"duplicate": func(own *gorm.DB) { _ = fixture.ViaDo(own, "old", fixture.WriteOrder) },
		"Replay":    func(own *gorm.DB) { _, _ = idempotency.Replay(own, "s", "missing", nil) },
		"failed statement": func(own *gorm.DB) {
			_ = fixture.ViaDo(own, "invalid", func(tx *gorm.DB) error { return tx.Exec(fixture.InvalidInsert).Error })
		},
		"panic": func(own *gorm.DB) {
			defer func() { _ = recover() }()
			_ = fixture.ViaDo(own, "panic", func(*gorm.DB) error { panic(fixture.ErrRollback) })
		},
		"savepoint of the caller's goroutine": func(own *gorm.DB) {
			started := make(chan struct{})
			saved := make(chan error)
			go func() {
				<-started
				saved <- own.Exec("SAVEPOINT a").Error
			}()
			_ = fixture.ViaDo(own, "overlap", func(*gorm.DB) error {
				close(started)
				return <-saved
			})
		},
	}
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db, "old", fixture.NoopHandler))
		for name, call := range calls {
			fixture.AssertNoError(t, db.Transaction(func(own *gorm.DB) error {
				call(own)
				return fixture.InsertOrder(own, name)
			}))
			fixture.AssertOrderCount(t, db, name, 1)
		}
	})
}

// A completion would not find the table, or lack the privilege.
func TestHandlerInTheCallersTransactionMaySwitchItsRoleAndPath(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		role := fixture.NewRole(t, db)
		fixture.RequireNoError(t, fixture.EntryPoints["joined"](db, "e", func(tx *gorm.DB) error {
			return tx.Exec("SET LOCAL search_path TO pg_catalog; SET LOCAL ROLE " + role).Error
		}))
		fixture.RequireReplay(t, db, "e")
	}, testdb.PostgreSQL)
}

// MariaDB turns the error of DO into a warning, although the deadlock has ended the transaction.
func TestDeadlockInDoFailsTheDelivery(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.MustExec(t, db, "INSERT INTO orders (id, event) VALUES (1, 'old'), (2, 'old')")
		fixture.MustExec(t, db, "CREATE FUNCTION touch() RETURNS int DETERMINISTIC BEGIN UPDATE orders SET event = 'x' WHERE id = 2; RETURN 1; END")
		err := enter(db, "e", func(tx *gorm.DB) error {
			fixture.MustExec(t, tx, "UPDATE orders SET event = 'x' WHERE id = 1")

			// The victim is the transaction that has written less.
			rival := db.WithContext(idempotency.WithoutScope(t.Context())).Begin()
			defer rival.Rollback()
			fixture.AssertNoError(t, rival.Create(make([]fixture.Order, 100)).Error)
			fixture.MustExec(t, rival, "UPDATE orders SET event = 'y' WHERE id = 2")
			var blocked sync.WaitGroup
			defer blocked.Wait()
			blocked.Go(func() { rival.Exec("UPDATE orders SET event = 'y' WHERE id = 1") })

			_ = tx.Exec("DO touch()")
			_ = fixture.WriteOrder(tx)
			return nil
		})
		if err == nil {
			t.Error("the delivery succeeded")
		}
		fixture.AssertOrderCount(t, db, "e", 0)
		fixture.AssertKeyCount(t, db, "s", 0)
	}, testdb.MySQL)
}
