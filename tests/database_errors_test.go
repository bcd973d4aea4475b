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

// A role's default level does not change the protocol. READ COMMITTED is asked for, so that the lookup sees what was
// committed after the claim.
func TestRoleDefaultIsolationIsOverridden(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db, trace := openTraced(t, dbOptions{dsn: withParameter(dsn, "default_transaction_isolation", "serializable")})
		holder := holdKey(t, openDB(t, dbOptions{dsn: dsn}), "s", "e", nil)
		trace.beforeStep("look up", func(*pgx.Conn) { holder.release(nil) }) // the holder commits between the duplicate's claim and its lookup
		trace.drain()
		requireReplay(t, db, "e")
		trace.assertSteps(t, "begin", "claim", "look up", "rollback")
	}, testdb.PostgreSQL)
}

// At the strict levels a duplicate whose snapshot is older than the holder's commit starts over, without the handler,
// and then gets the answer. In a caller's transaction only the caller can start over, and the error says so.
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
				t.Errorf("%v: %+v, %v", level, result, err)
			}
			begin := "begin isolation level " + strings.ToLower(level.String())
			trace.assertSteps(t, begin, "claim", "look up", "claim", "rollback", begin, "claim", "look up", "rollback")

			err = db.Transaction(func(tx *gorm.DB) error {
				countOrders(t, tx, "e") // the snapshot
				requireProcessed(t, db.WithContext(t.Context()), "later")
				_, err := idempotency.Do(tx, "s", "later", nil, mustNotRun(t))
				countOrders(t, tx, "e") // the transaction is usable
				return err
			}, opts)
			requireSQLState(t, err, "40001")
			requireUnclassifiedError(t, err)
		}
	}, testdb.PostgreSQL)
}

// A claim that meets a serialization failure or a deadlock starts its transaction over three times, and the handler has
// not run before it succeeds. What fails after that, or in the handler, is the sender's to repeat.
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
				if test.fails && testdb.Of(t).Has(testdb.FailureLog) {
					eventually(t, "the failure is recorded once", func() bool { return trace.count("failure") == 1 })
				}
				got := slices.DeleteFunc(trace.drainSteps(), func(step string) bool { return !slices.Contains(protocol, step) })
				if !slices.Equal(got, test.want) {
					t.Errorf("%s, %s: statements %q, want %q", code, name, got, test.want)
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

// A database error at whatever step is the same to the caller with TranslateError on and off: the original is found
// with its code, it is none of our verdicts, nothing is written, and it may go better next time.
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
							t.Errorf("%s, translated %t: got %v", id, translated, err)
						}
						requireUnclassifiedError(t, err)
						return nil
					}
					_ = deliver(db)
					requireNoError(t, db.Transaction(deliver)) // which is usable
					assertNoKey(t, db, "s", id)
					dropTrigger()
				}
			}
			// What fails in the handler is the handler's, as GORM gave it.
			_, err := idempotency.Do(db, "s", "handler", nil, func(tx *gorm.DB) error {
				return errors.Join(tx.Create(&order{ID: 1, Event: "e"}).Error, tx.Create(&order{ID: 1, Event: "e"}).Error)
			})
			// GORM's SQLite dialector does not translate the errors of modernc.org/sqlite.
			wantTranslated := translated && !testdb.Of(t).Has(testdb.SQLite)
			if err == nil || errors.Is(err, gorm.ErrDuplicatedKey) != wantTranslated {
				t.Errorf("translated %t: got %v", translated, err)
			}
			assertOrderCount(t, db, "e", 0)
		}
	})
}
