package claims

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// Several processes deliver many events many times each. Every event is processed once, although the first attempt
// fails for some of them.
func TestExactlyOneDeliveryWins(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		pools := []*gorm.DB{
			fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, MaxConns: 4}),
			fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, MaxConns: 4}),
			fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, MaxConns: 4}),
		}
		const (
			events  = 40
			copies  = 9
			workers = 12
		)
		var attempts, wins [events]atomic.Int32
		var callers sync.WaitGroup
		queue := rand.Perm(events * copies)
		failure := errors.New("the first attempt of every third event fails")
		for worker := range workers {
			callers.Go(func() {
				for i := worker; i < len(queue); i += workers {
					event := queue[i] % events
					id := fmt.Sprintf("evt%d", event)
					result, err := idempotency.Do(pools[i%len(pools)], "s", id, nil, func(tx *gorm.DB) error {
						if attempts[event].Add(1) == 1 && event%3 == 0 {
							return errors.Join(fixture.PlaceOrder(id)(tx), failure)
						}
						return fixture.PlaceOrder(id)(tx)
					}, idempotency.WithWait(fixture.LongTimeout))
					switch {
					case err != nil && !errors.Is(err, failure):
						t.Error(err)
					case err == nil && string(result.Body) != `{"order":"`+id+`"}`:
						t.Errorf("%s: got response %s, want the event's own order", id, result.Body)
					case err == nil && !result.Replayed:
						wins[event].Add(1)
					}
				}
			})
		}
		callers.Wait()
		for event := range events {
			if n := wins[event].Load(); n != 1 {
				t.Errorf("event %d: got %d winning deliveries, want 1", event, n)
			}
			fixture.AssertOrderCount(t, pools[0], fmt.Sprintf("evt%d", event), 1)
		}
		fixture.RequirePoolIdle(t, pools[0])
	})
}

// Each path through the protocol runs exactly these statements. All of them run in a transaction, because database/sql
// can retry any other statement after a broken connection, which would claim the key twice.
func TestStatementsOfEachPath(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{DSN: dsn})
		trace.BeforeEach(func(conn *pgx.Conn, text string) {
			if strings.Contains(text, `"idempotency_keys"`) && conn.PgConn().TxStatus() != 'T' {
				t.Errorf("statement ran outside a transaction: %s", text)
			}
		})
		otherProcess := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		held := fixture.HoldKey(t, otherProcess, "s", "held", nil)
		failure := errors.New("handler")
		withoutResponse := func(tx *gorm.DB) error { return tx.Create(&fixture.Order{Event: "silent"}).Error }
		tx := db.Begin()
		defer tx.Rollback()
		trace.Drain()
		for i, in := range []struct {
			db                      *gorm.DB
			begin, commit, rollback string
		}{
			{db: db, begin: "begin", commit: "commit", rollback: "rollback"},
			{
				db:       tx,
				begin:    fixture.GuardedSavepoint,
				commit:   fixture.GuardedRelease,
				rollback: "ROLLBACK TO SAVEPOINT idempotency_1, " + fixture.GuardedRelease,
			},
		} {
			fixture.RequireProcessed(t, otherProcess, fmt.Sprint("completed", i))
			fixture.RequireProcessed(t, otherProcess, fmt.Sprint("changed", i))
			for name, test := range map[string]struct {
				id, body string // An empty id stands for a new event.
				handler  func(*gorm.DB) error
				err      error
				steps    string
			}{
				"fresh":       {id: "", handler: fixture.PlaceOrder("fresh"), steps: "claim, order, complete"},
				"no response": {id: "", handler: withoutResponse, steps: "claim, order"},
				"failed": {
					id:      "",
					handler: func(tx *gorm.DB) error { return errors.Join(withoutResponse(tx), failure) },
					err:     failure,
					steps:   "claim, order",
				},
				"duplicate": {id: fmt.Sprint("completed", i), handler: fixture.MustNotRun(t), steps: "claim, look up"},
				"mismatch": {
					id:      fmt.Sprint("changed", i),
					body:    "changed",
					handler: fixture.MustNotRun(t),
					err:     idempotency.ErrDigestMismatch,
					steps:   "claim, look up",
				},
				"in flight": {
					id:      "held",
					handler: fixture.MustNotRun(t),
					err:     idempotency.ErrInFlight,
					steps:   "claim, look up, claim, look up",
				},
			} {
				end := in.rollback
				if test.id == "" {
					test.id = fmt.Sprint(name, i)
					if test.err == nil {
						end = in.commit
					}
				}
				_, err := idempotency.Do(in.db, "s", test.id, []byte(test.body), test.handler, idempotency.WithWait(0))
				fixture.RequireError(t, err, test.err)
				isFailure := name == "failed" || name == "mismatch"
				if in.db == db && isFailure {
					end += ", failure"
					fixture.Eventually(t, "the failure is written", func() bool { return trace.Count("failure") > 0 })
				}
				want := in.begin + ", " + test.steps + ", " + end
				if got := strings.Join(trace.DrainSteps(), ", "); got != want {
					t.Errorf("%s: got statements\n%s\nwant\n%s", name, got, want)
				}
			}
		}
		held.Release(nil)
		fixture.RequireReplay(t, db, "fresh0") // This process stored the response itself.
		if got := strings.Join(trace.DrainSteps(), ", "); got != "begin, look up, rollback" {
			t.Errorf("duplicate of a recent local delivery: got statements %q, want begin, look up, rollback", got)
		}
	}, testdb.PostgreSQL)
}

// The handler's writes are rolled back if the response cannot be stored, whatever the reason.
func TestFailureToStoreResponseRollsBack(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		code := fixture.PerDatabase[string]{Postgres: "42501", MySQL: "1142", SQLite: fixture.SQLiteTriggerError}.Of(t)
		skipRow := fixture.PerDatabase[string]{
			Postgres: "RETURN NULL",
			MySQL:    "SET NEW.response_status = NULL, NEW.response_header = NULL, NEW.response_raw = NULL, NEW.completed_at = NULL",
			SQLite:   "SELECT RAISE(IGNORE)",
		}
		for name, test := range map[string]struct {
			// trigger is a statement that runs when the response is stored.
			trigger string
			// handler is a statement that the handler runs against its own key.
			handler string
			code    string
		}{
			"a trigger fails":                   {trigger: fixture.RaiseStatement(t, code), code: code},
			"a trigger skips":                   {trigger: skipRow.Of(t)},
			"the handler has deleted its key":   {handler: `DELETE FROM idempotency_keys`},
			"the handler has completed its key": {handler: `UPDATE idempotency_keys SET response_status = 200, completed_at = claimed_at`},
			"the handler has renamed its event": {handler: `UPDATE idempotency_keys SET event_id = 'else'`},
		} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				db := fixture.OpenDB(t, fixture.DBOptions{})
				if test.trigger != "" {
					fixture.CreateRowTrigger(t, db, "UPDATE ON idempotency_keys", test.trigger)
				}
				deliver := func(db *gorm.DB) error {
					result, err := idempotency.Do(db, "s", "evt", nil, func(tx *gorm.DB) error {
						if test.handler == "" {
							return fixture.PlaceOrder("evt")(tx)
						}
						// This bypasses the statement guard, as code that uses a *sql.Tx does.
						_, err := tx.Statement.ConnPool.ExecContext(tx.Statement.Context, test.handler)
						return errors.Join(err, fixture.PlaceOrder("evt")(tx))
					})
					if result != nil {
						t.Errorf("got result %+v, want nil", result)
					}
					fixture.RequireUnclassifiedError(t, err)
					fixture.RequireDriverErrorCode(t, err, test.code)
					return nil
				}
				fixture.RequireNoError(t, errors.Join(deliver(db), db.Transaction(deliver)))
				fixture.AssertOrderCount(t, db, "evt", 0)
				fixture.AssertNoKey(t, db, "s", "evt")
			})
		}
	})
}

// Tables with the same name in different schemas have independent keys and locks.
func TestSearchPathsIsolateKeys(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		public := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		fixture.MustExec(t, public, "CREATE SCHEMA app; CREATE TABLE app.idempotency_keys (LIKE idempotency_keys INCLUDING ALL)")
		app := fixture.OpenDB(t, fixture.DBOptions{DSN: fixture.WithParameter(dsn, "search_path", "app")})
		holder := fixture.HoldKey(t, public, "s", "evt", nil)
		fixture.RequireProcessed(t, app, "evt")
		holder.Release(nil)
		fixture.RequireNoError(t, holder.Err)
	}, testdb.PostgreSQL)
}

// Only the key identifies an event. Its age and its payload do not.
func TestOnlyTheKeyIdentifiesAnEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireProcessed(t, db, "one")
		gormtest.AgeKeys(t, db, 100*fixture.Day)
		fixture.RequireReplay(t, db, "one")
		fixture.RequireProcessed(t, db, "the same payload under another id")
	})
}

// Replay returns the stored response. If there is none, it leaves the event free to be processed later.
func TestReplay(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for range 2 {
			_, err := idempotency.Replay(db, "s", "e", nil)
			fixture.RequireError(t, err, idempotency.ErrKeyNotFound)
		}
		first, err := idempotency.Do(db, "s", "e", nil, fixture.RespondWith(201, "a"))
		fixture.RequireNoError(t, err)
		replay, err := idempotency.Replay(db, "s", "e", nil)
		fixture.RequireNoError(t, err)
		if string(replay.Body) != string(first.Body) || !replay.Replayed {
			t.Errorf("got %+v, want a replay of the first response", replay)
		}
		_, err = idempotency.Replay(db, "s", "e", []byte("another"))
		fixture.RequireError(t, err, idempotency.ErrDigestMismatch)
	})
}
