package tests

import (
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// At a role's stricter level, the claim's snapshot lacks the holder's commit, so the duplicate begins again.
func TestDuplicateIsReplayedAtARolesStricterLevel(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db, trace := openTraced(t, dbOptions{dsn: withParameter(dsn, "default_transaction_isolation", "serializable")})
		holder := holdKey(t, openDB(t, dbOptions{dsn: dsn}), "s", "e", nil)
		// The holder commits between the duplicate's claim and its lookup.
		trace.beforeStep("look up", func(*pgx.Conn) { holder.release(nil) })
		trace.drain()
		requireReplay(t, db, "e")
		trace.assertSteps(t, "begin", "claim", "look up", "claim", "rollback", "begin", "claim", "look up", "rollback")
	}, testdb.PostgreSQL)
}

// At REPEATABLE READ and SERIALIZABLE, a duplicate whose snapshot predates the holder's commit restarts its transaction
// and replays the response, without running the handler. In a joined call only the caller can restart, so the call
// returns the serialization failure.
func TestDuplicateWithStaleSnapshotRetries(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, level := range []sql.IsolationLevel{sql.LevelRepeatableRead, sql.LevelSerializable} {
			dsn := testdb.Of(t).DSN(t)
			db, trace := openTraced(t, dbOptions{dsn: dsn})
			holder := holdKey(t, openDB(t, dbOptions{dsn: dsn}), "s", "e", nil)
			trace.beforeStep("look up", func(*pgx.Conn) { holder.release(nil) })
			opts := &sql.TxOptions{Isolation: level}
			result, err := idempotency.Do(db, "s", "e", nil, mustNotRun(t), idempotency.WithTxOptions(opts), idempotency.WithWait(0))
			if err != nil || !result.Replayed {
				t.Errorf("%v: got %+v, %v; want a replay", level, result, err)
			}
			begin := "begin isolation level " + strings.ToLower(level.String())
			trace.assertSteps(t, begin, "claim", "look up", "claim", "rollback", begin, "claim", "look up", "rollback")

			err = db.Transaction(func(tx *gorm.DB) error {
				countOrders(t, tx, "e") // Takes the snapshot.
				requireProcessed(t, db.WithContext(t.Context()), "later")
				_, err := idempotency.Do(tx, "s", "later", nil, mustNotRun(t))
				countOrders(t, tx, "e") // The transaction is still usable.
				return err
			}, opts)
			requireSQLState(t, err, "40001")
			requireUnclassifiedError(t, err)
		}
	}, testdb.PostgreSQL)
}

// After a serialization failure or a deadlock, the claim is retried up to three times in a new transaction. The handler
// runs only after a successful claim. Further failures, and failures in the handler, are left for the sender to retry.
func TestClaimIsRetriedThreeTimes(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		codes := perDatabase[[]string]{postgres: []string{"40001", "40P01"}, mysql: []string{"1020", "1213"}}
		// A rollback resets neither a sequence nor a session variable.
		createCounter := perDatabase[string]{postgres: "CREATE SEQUENCE attempts", mysql: "SET @attempts = 0"}
		nextAttempt := perDatabase[string]{postgres: "nextval('attempts')", mysql: "(@attempts := @attempts + 1)"}
		protocol := []string{"begin", "claim", "order", "complete", "commit", "rollback"}
		failedAttempt := []string{"begin", "claim", "rollback"}
		for _, code := range codes.of(t) {
			for name, test := range map[string]struct {
				table    string
				failures int
				fails    bool
				want     []string
			}{
				"three": {
					table:    "idempotency_keys",
					failures: 3,
					fails:    false,
					want:     append(slices.Repeat(failedAttempt, 3), "begin", "claim", "order", "complete", "commit"),
				},
				"four":  {table: "idempotency_keys", failures: 4, fails: true, want: slices.Repeat(failedAttempt, 4)},
				"order": {table: "orders", failures: 1, fails: true, want: []string{"begin", "claim", "order", "rollback"}},
			} {
				db, trace := openTraced(t, dbOptions{maxConns: 1})
				mustExec(t, db, createCounter.of(t))
				createRowTrigger(t, db, "INSERT ON "+test.table,
					fmt.Sprintf("IF %s <= %d THEN %s; END IF", nextAttempt.of(t), test.failures, raiseStatement(t, code)))
				trace.drain()
				_, err := idempotency.Do(db, "s", name, nil, placeOrder(name))
				if test.fails {
					eventually(t, "the failure is recorded once", func() bool { return trace.count("failure") == 1 })
				}
				got := slices.DeleteFunc(trace.drainSteps(), func(step string) bool { return !slices.Contains(protocol, step) })
				if !slices.Equal(got, test.want) {
					t.Errorf("%s, %s: got statements %q, want %q", code, name, got, test.want)
				}
				if test.fails {
					requireDriverErrorCode(t, err, code)
				} else {
					requireNoError(t, err)
				}
			}
		}
	}, testdb.RowLocks)
}

// TranslateError does not change how a database error in any step is reported. The error wraps the driver's error and
// code, does not report the state of the key, and is retryable. Nothing is committed.
func TestTranslateErrorPreservesDatabaseErrors(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, translated := range []bool{false, true} {
			db := openDB(t, dbOptions{gorm: gorm.Config{TranslateError: translated}})
			codes := perDatabase[[]string]{
				postgres: []string{"23505", "40001", "55P03", "57014", "25P02", "42501"},
				mysql:    []string{"1452", "1213", "1317", "1142"},
				sqlite:   []string{sqliteTriggerError},
			}
			for _, operation := range []string{"INSERT", "UPDATE"} {
				for _, code := range codes.of(t) {
					dropTrigger := createRowTrigger(t, db, operation+" ON idempotency_keys", raiseStatement(t, code))
					id := operation + " " + code
					deliver := func(db *gorm.DB) error {
						_, err := idempotency.Do(db, "s", id, nil, placeOrder("e"))
						if driverErrorCode(err) != code || errors.Is(err, idempotency.ErrSchema) || !idempotency.Retryable(err) {
							t.Errorf("%s, translated %t: got %v, want a retryable driver error with that code",
								id, translated, err)
						}
						requireUnclassifiedError(t, err)
						return nil
					}
					_ = deliver(db)
					requireNoError(t, db.Transaction(deliver)) // The caller's transaction stays usable.
					assertNoKey(t, db, "s", id)
					dropTrigger()
				}
			}
			// A handler's error is returned as GORM reported it.
			_, err := idempotency.Do(db, "s", "handler", nil, func(tx *gorm.DB) error {
				return errors.Join(tx.Create(&order{ID: 1, Event: "e"}).Error, tx.Create(&order{ID: 1, Event: "e"}).Error)
			})
			// GORM's SQLite dialector does not translate the errors of modernc.org/sqlite.
			wantTranslated := translated && !testdb.Of(t).Has(testdb.SQLite)
			if err == nil || errors.Is(err, gorm.ErrDuplicatedKey) != wantTranslated {
				t.Errorf("translated %t: got %v, want an error with ErrDuplicatedKey match %t", translated, err, wantTranslated)
			}
			assertOrderCount(t, db, "e", 0)
		}
	})
}
