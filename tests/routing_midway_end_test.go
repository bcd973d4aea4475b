package tests

import (
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// In these tests, code ends a handler's transaction through a handle that the plugin cannot intercept.

var withoutWait = dbOptions{config: idempotency.Config{Wait: -1}}

// twoWrites returns a careless handler that calls end between its writes.
func twoWrites(end func()) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		_ = insertOrder(tx, "first")
		end()
		_ = insertOrder(tx, "second")
		return nil
	}
}

// assertRetryMakesEachWriteOnce checks a delivery of twoWrites that has stored nothing.
func assertRetryMakesEachWriteOnce(t *testing.T, db *gorm.DB) {
	t.Helper()
	assertKeyCount(t, db, "s", 0)
	requireNoError(t, viaDo(db, "e", twoWrites(func() {})))
	assertOrderCount(t, db, "first", 1)
	assertOrderCount(t, db, "second", 1)
}

// assertMidwayCommitIsNotAcknowledged checks a delivery of twoWrites whose transaction other code has tried to commit.
func assertMidwayCommitIsNotAcknowledged(t *testing.T, db *gorm.DB) {
	t.Helper()
	if !testdb.Of(t).Has(testdb.PostgreSQL) {
		err := viaDo(db, "e", mustNotRun(t))
		if !errors.Is(err, idempotency.ErrInFlight) || !strings.Contains(err.Error(), "#incomplete-keys") {
			t.Errorf("the redelivery: got error %v, want an ErrInFlight that explains the incomplete key", err)
		}
		// These are the manual's steps.
		mustExec(t, db, "DELETE FROM orders")
		requireNoError(t, idempotency.Forget(t.Context(), db, "s", "e"))
	}
	assertRetryMakesEachWriteOnce(t, db)
}

func TestCommitOfTheCallersTransactionIsNeverAcknowledged(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, withoutWait)
		err := db.Transaction(func(own *gorm.DB) error {
			return viaDo(own, "e", func(tx *gorm.DB) error {
				return enter(tx.WithContext(tx.Statement.Context), "inner", twoWrites(func() { own.Commit() }))
			})
		})
		if err == nil || errors.Is(err, idempotency.ErrOutcomeUnknown) {
			t.Fatalf("got error %v, want a failure", err)
		}
		if queryValue[int](t, db, "SELECT count(completed_at) FROM idempotency_keys") > 0 {
			t.Error("a key is complete")
		}
		mustExec(t, db, "DELETE FROM idempotency_keys WHERE event_id <> 'e'")
		assertMidwayCommitIsNotAcknowledged(t, db)
	})
}

func TestRawCommitOfTheCallersTransactionIsNeverAcknowledged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, withoutWait)
		own := db.Begin()
		defer own.Rollback()
		err := viaDo(own, "e", func(tx *gorm.DB) error {
			assertNoError(t, insertOrder(tx, "first"))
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
		commits perDatabase[bool]
	}{
		"a transaction that reads": {
			end: func(conn *gorm.DB) {
				_ = conn.Transaction(func(own *gorm.DB) error { return countOn(own.Table("orders")) })
			},
			needs:   []testdb.Capability{testdb.Server},
			commits: perDatabase[bool]{postgres: true, mysql: true},
		},
		"Begin and Rollback": {
			end:     func(conn *gorm.DB) { conn.Begin().Rollback() },
			needs:   []testdb.Capability{testdb.Server},
			commits: perDatabase[bool]{mysql: true},
		},
		"raw COMMIT": {
			end:     func(conn *gorm.DB) { _ = execRaw(conn, "COMMIT") },
			commits: perDatabase[bool]{postgres: true, mysql: true, sqlite: true},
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
				return insertOrder(tx, "first")
			}
		},
	}
	for name, c := range cases {
		for position, handler := range handlers {
			t.Run(name+", "+position, func(t *testing.T) {
				t.Parallel()
				testdb.Each(t, func(t *testing.T) {
					db := openDB(t, withoutWait)
					err := deliverOnConnection(db, func(conn, tx *gorm.DB) error {
						return handler(func() { c.end(conn) })(tx)
					})
					if err == nil || !strings.Contains(err.Error(), "other code ended it") {
						t.Fatalf("got error %v, want one that names the cause", err)
					}
					assertOrderCount(t, db, "second", 0)
					if c.commits.of(t) {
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
	eachOf(t, []string{"Do", "DoBatch", "Handler", "EventID"}, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{config: idempotency.Config{Wait: time.Millisecond}})
		requireNoError(t, enter(db, "e", noopHandler))
		mustExec(t, db, "UPDATE idempotency_keys SET completed_at = NULL")
		requireFailure(t, enter(db, "e", mustNotRun(t)), idempotency.ErrInFlight)
		eventually(t, "the event is listed", func() bool {
			listed := listFailures(t, db)
			return len(listed) == 1 && strings.Contains(listed[0], "writes may be missing")
		})
	})
}

// The guard against a midway COMMIT must not outlast a call, however that ends.
func TestCallerCommitsAfterAnyCall(t *testing.T) {
	t.Parallel()
	calls := map[string]func(own *gorm.DB){
		"success":   func(own *gorm.DB) { _ = viaDo(own, "new", writeOrder) },
		"error":     func(own *gorm.DB) { _ = viaDo(own, "error", func(*gorm.DB) error { return errRollback }) },
		"duplicate": func(own *gorm.DB) { _ = viaDo(own, "old", writeOrder) },
		"Replay":    func(own *gorm.DB) { _, _ = idempotency.Replay(own, "s", "missing", nil) },
		"failed statement": func(own *gorm.DB) {
			_ = viaDo(own, "invalid", func(tx *gorm.DB) error { return tx.Exec(invalidInsert).Error })
		},
		"panic": func(own *gorm.DB) {
			defer func() { _ = recover() }()
			_ = viaDo(own, "panic", func(*gorm.DB) error { panic(errRollback) })
		},
		"savepoint of the caller's goroutine": func(own *gorm.DB) {
			started := make(chan struct{})
			saved := make(chan error)
			go func() {
				<-started
				saved <- own.Exec("SAVEPOINT a").Error
			}()
			_ = viaDo(own, "overlap", func(*gorm.DB) error {
				close(started)
				return <-saved
			})
		},
	}
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		requireNoError(t, viaDo(db, "old", noopHandler))
		for name, call := range calls {
			assertNoError(t, db.Transaction(func(own *gorm.DB) error {
				call(own)
				return insertOrder(own, name)
			}))
			assertOrderCount(t, db, name, 1)
		}
	})
}

// A completion would not find the table, or lack the privilege.
func TestHandlerInTheCallersTransactionMaySwitchItsRoleAndPath(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		role := newRole(t, db)
		requireNoError(t, entryPoints["joined"](db, "e", func(tx *gorm.DB) error {
			return tx.Exec("SET LOCAL search_path TO pg_catalog; SET LOCAL ROLE " + role).Error
		}))
		requireReplay(t, db, "e")
	}, testdb.PostgreSQL)
}

// MariaDB turns the error of DO into a warning, although the deadlock has ended the transaction.
func TestDeadlockInDoFailsTheDelivery(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		mustExec(t, db, "INSERT INTO orders (id, event) VALUES (1, 'old'), (2, 'old')")
		mustExec(t, db, "CREATE FUNCTION touch() RETURNS int DETERMINISTIC BEGIN UPDATE orders SET event = 'x' WHERE id = 2; RETURN 1; END")
		err := enter(db, "e", func(tx *gorm.DB) error {
			mustExec(t, tx, "UPDATE orders SET event = 'x' WHERE id = 1")

			// The victim is the transaction that has written less.
			rival := db.WithContext(idempotency.WithoutScope(t.Context())).Begin()
			defer rival.Rollback()
			assertNoError(t, rival.Create(make([]order, 100)).Error)
			mustExec(t, rival, "UPDATE orders SET event = 'y' WHERE id = 2")
			var blocked sync.WaitGroup
			defer blocked.Wait()
			blocked.Go(func() { rival.Exec("UPDATE orders SET event = 'y' WHERE id = 1") })

			_ = tx.Exec("DO touch()")
			_ = writeOrder(tx)
			return nil
		})
		if err == nil {
			t.Error("the delivery succeeded")
		}
		assertOrderCount(t, db, "e", 0)
		assertKeyCount(t, db, "s", 0)
	}, testdb.MySQL)
}
