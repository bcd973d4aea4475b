package claims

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
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// At a role's stricter level, the claim's snapshot lacks the holder's commit, so the duplicate begins again.
func TestDuplicateIsReplayedAtARolesStricterLevel(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{DSN: fixture.WithParameter(dsn, "default_transaction_isolation", "serializable")})
		holder := fixture.HoldKey(t, fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}), "s", "e", nil)
		// The holder commits between the duplicate's claim and its lookup.
		trace.BeforeStep("look up", func(*pgx.Conn) { holder.Release(nil) })
		trace.Drain()
		fixture.RequireReplay(t, db, "e")
		trace.AssertSteps(t, "begin", "claim", "look up", "claim", "rollback", "begin", "claim", "look up", "rollback")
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
			db, trace := fixture.OpenTraced(t, fixture.DBOptions{DSN: dsn})
			holder := fixture.HoldKey(t, fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}), "s", "e", nil)
			trace.BeforeStep("look up", func(*pgx.Conn) { holder.Release(nil) })
			opts := &sql.TxOptions{Isolation: level}
			result, err := idempotency.Do(db, "s", "e", nil, fixture.MustNotRun(t), idempotency.WithTxOptions(opts), idempotency.WithWait(0))
			if err != nil || !result.Replayed {
				t.Errorf("%v: got %+v, %v; want a replay", level, result, err)
			}
			begin := "begin isolation level " + strings.ToLower(level.String())
			trace.AssertSteps(t, begin, "claim", "look up", "claim", "rollback", begin, "claim", "look up", "rollback")

			err = db.Transaction(func(tx *gorm.DB) error {
				fixture.CountOrders(t, tx, "e") // Takes the snapshot.
				fixture.RequireProcessed(t, db.WithContext(t.Context()), "later")
				_, err := idempotency.Do(tx, "s", "later", nil, fixture.MustNotRun(t))
				fixture.CountOrders(t, tx, "e") // The transaction is still usable.
				return err
			}, opts)
			fixture.RequireSQLState(t, err, "40001")
			fixture.RequireUnclassifiedError(t, err)
		}
	}, testdb.PostgreSQL)
}

// After a serialization failure or a deadlock, the claim is retried up to three times in a new transaction. The handler
// runs only after a successful claim. Further failures, and failures in the handler, are left for the sender to retry.
func TestClaimIsRetriedThreeTimes(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		codes := fixture.PerDatabase[[]string]{Postgres: []string{"40001", "40P01"}, MySQL: []string{"1020", "1213"}}
		// A rollback resets neither a sequence nor a session variable.
		createCounter := fixture.PerDatabase[string]{Postgres: "CREATE SEQUENCE attempts", MySQL: "SET @attempts = 0"}
		nextAttempt := fixture.PerDatabase[string]{Postgres: "nextval('attempts')", MySQL: "(@attempts := @attempts + 1)"}
		protocol := []string{"begin", "claim", "order", "complete", "commit", "rollback"}
		failedAttempt := []string{"begin", "claim", "rollback"}
		for _, code := range codes.Of(t) {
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
				db, trace := fixture.OpenTraced(t, fixture.DBOptions{MaxConns: 1})
				fixture.MustExec(t, db, createCounter.Of(t))
				fixture.CreateRowTrigger(t, db, "INSERT ON "+test.table,
					fmt.Sprintf("IF %s <= %d THEN %s; END IF", nextAttempt.Of(t), test.failures, fixture.RaiseStatement(t, code)))
				trace.Drain()
				_, err := idempotency.Do(db, "s", name, nil, fixture.PlaceOrder(name))
				if test.fails {
					fixture.Eventually(t, "the failure is recorded once", func() bool { return trace.Count("failure") == 1 })
				}
				got := slices.DeleteFunc(trace.DrainSteps(), func(step string) bool { return !slices.Contains(protocol, step) })
				if !slices.Equal(got, test.want) {
					t.Errorf("%s, %s: got statements %q, want %q", code, name, got, test.want)
				}
				if test.fails {
					fixture.RequireDriverErrorCode(t, err, code)
				} else {
					fixture.RequireNoError(t, err)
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
			db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{TranslateError: translated}})
			codes := fixture.PerDatabase[[]string]{
				Postgres: []string{"23505", "40001", "55P03", "57014", "25P02", "42501"},
				MySQL:    []string{"1452", "1213", "1317", "1142"},
				SQLite:   []string{fixture.SQLiteTriggerError},
			}
			for _, operation := range []string{"INSERT", "UPDATE"} {
				for _, code := range codes.Of(t) {
					dropTrigger := fixture.CreateRowTrigger(t, db, operation+" ON idempotency_keys", fixture.RaiseStatement(t, code))
					id := operation + " " + code
					deliver := func(db *gorm.DB) error {
						_, err := idempotency.Do(db, "s", id, nil, fixture.PlaceOrder("e"))
						if fixture.DriverErrorCode(err) != code || errors.Is(err, idempotency.ErrSchema) || !fixture.IsRedelivered(err) {
							t.Errorf("%s, translated %t: got %v, want a retryable driver error with that code",
								id, translated, err)
						}
						fixture.RequireUnclassifiedError(t, err)
						return nil
					}
					_ = deliver(db)
					fixture.RequireNoError(t, db.Transaction(deliver)) // The caller's transaction stays usable.
					fixture.AssertNoKey(t, db, "s", id)
					dropTrigger()
				}
			}
			// A handler's error is returned as GORM reported it.
			_, err := idempotency.Do(db, "s", "handler", nil, func(tx *gorm.DB) error {
				return errors.Join(tx.Create(&fixture.Order{ID: 1, Event: "e"}).Error, tx.Create(&fixture.Order{ID: 1, Event: "e"}).Error)
			})
			// GORM's SQLite dialector does not translate the errors of modernc.org/sqlite.
			wantTranslated := translated && !testdb.Of(t).Has(testdb.SQLite)
			if err == nil || errors.Is(err, gorm.ErrDuplicatedKey) != wantTranslated {
				t.Errorf("translated %t: got %v, want an error with ErrDuplicatedKey match %t", translated, err, wantTranslated)
			}
			fixture.AssertOrderCount(t, db, "e", 0)
		}
	})
}
