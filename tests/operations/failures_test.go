package operations

import (
	"context"
	"crypto/rand"
	"database/sql/driver"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// A failed event is listed until it is processed. The entry has a reason, but contains neither the payload nor the text
// of the handler's error.
func TestFailedEventsAreListed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		cancelled, cancel := context.WithCancel(t.Context())
		cancel()
		fail := func(err error) func(*gorm.DB) error { return func(*gorm.DB) error { return err } }
		for _, c := range []struct {
			db      *gorm.DB
			handler func(*gorm.DB) error
			reason  string
		}{
			{
				db:      db,
				handler: fail(errors.New(fixture.Secret)),
				reason:  "handler error (message not stored; see the application's log, or set Config.StoreErrorText)",
			},
			{
				db:      db,
				handler: fail(fmt.Errorf("%s: %w", fixture.Secret, &time.ParseError{Value: fixture.Secret})),
				reason:  "error of type *time.ParseError (message not stored; see the application's log, or set Config.StoreErrorText)",
			},
			{db: db, handler: fail(fmt.Errorf("%s: %w", fixture.Secret, fixture.DeclinedError{})), reason: "the card was declined"},
			{db: db, handler: fail(fmt.Errorf("%s: %w", fixture.Secret, gorm.ErrRecordNotFound)), reason: "record not found"},
			{
				db: db,
				handler: func(tx *gorm.DB) error {
					_, _, err := idempotency.DoValue(tx, "s", "inner", nil, func(tx *gorm.DB) (int, error) {
						return 0, idempotency.Respond(tx, 200, fixture.Secret)
					})
					return err
				},
				reason: "Respond was called twice, or inside DoValue or DoBatch",
			},
			{db: db, handler: func(*gorm.DB) error { panic(fixture.Secret) }, reason: "the handler panicked or called runtime.Goexit"},
			{db: db.WithContext(cancelled), handler: fixture.MustNotRun(t), reason: "context canceled"},
		} {
			id := "سفارش '\\" + strings.Repeat("é", 20)
			func() {
				defer func() { _ = recover() }()
				_, _ = idempotency.Do(c.db, "s", id, []byte(fixture.Secret), c.handler)
			}()
			fixture.AwaitListedFailures(t, db, "s "+id+" 1: "+c.reason)
			_, _ = idempotency.Do(db, "s", id, []byte(fixture.Secret), fail(fixture.DeclinedError{}))
			fixture.AwaitListedFailures(t, db, "s "+id+" 2: the card was declined")
			_, err := idempotency.Do(db, "s", id, []byte(fixture.Secret), fixture.PlaceOrder("placed "+c.reason))
			fixture.RequireNoError(t, err)
			if got := fixture.ListFailures(t, db); got != nil {
				t.Errorf("got failures %s after the event was processed, want none", got)
			}
			_, err = idempotency.Do(db, "s", id, []byte("another"), fixture.MustNotRun(t))
			fixture.RequireError(t, err, idempotency.ErrDigestMismatch)
			fixture.AwaitListedFailures(t, db, "s "+id+" 3: event id reused with another payload")
			fixture.MustExec(t, db, "DELETE FROM idempotency_keys")
			fixture.MustExec(t, db, "DELETE FROM idempotency_keys_failures")
		}
	})
}

func TestStoreErrorText(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{StoreErrorText: true}})
		for i, c := range []struct {
			err    error
			reason string
		}{
			{err: fmt.Errorf("order 7: %w", gorm.ErrRecordNotFound), reason: "order 7: record not found"},
			{err: errors.New("a\x00\xff" + strings.Repeat("😀", 300)), reason: "a" + strings.Repeat("😀", 199)},
			{err: fixture.DeclinedError{}, reason: "the card was declined"},
		} {
			_, _ = idempotency.Do(db, "s", "id", nil, func(*gorm.DB) error { return c.err })
			fixture.AwaitListedFailures(t, db, fmt.Sprintf("s id %d: %s", i+1, c.reason))
		}

		// Queries recognize a mismatch by its reason.
		_, err := idempotency.Do(db, "s", "id", nil, fixture.PlaceOrder("placed"))
		fixture.RequireNoError(t, err)
		_, err = idempotency.Do(db, "s", "id", []byte("another"), fixture.MustNotRun(t))
		fixture.RequireError(t, err, idempotency.ErrDigestMismatch)
		fixture.AwaitListedFailures(t, db, "s id 4: event id reused with another payload")
	})
}

// Nothing is listed for a joined call, whose outcome the caller decides, for a duplicate in flight, for Replay, or for
// an event that is skipped because it belongs to another consumer.
func TestInFlightJoinedAndSkippedCallsAreNotListed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		holder := fixture.HoldKey(t, db, "s", "held", nil)
		failure := reasonError("no")
		fail := func(*gorm.DB) error { return failure }
		_, err := idempotency.Do(db, "s", "held", nil, fixture.MustNotRun(t), idempotency.WithWait(0))
		fixture.AssertError(t, err, idempotency.ErrInFlight)
		holder.Release(failure) // Its own failure is the only one.
		_, err = idempotency.Replay(db, "s", "never", nil)
		fixture.AssertError(t, err, idempotency.ErrKeyNotFound)
		fixture.AssertError(t, db.Transaction(func(tx *gorm.DB) error {
			_, err := idempotency.Do(tx, "s", "joined", nil, fail)
			return err
		}), failure)
		_, err = idempotency.Do(db, "s", "another's", nil, func(*gorm.DB) error { return idempotency.ErrSkip })
		fixture.AssertError(t, err, idempotency.ErrSkip)
		fixture.AwaitListedFailures(t, db, "s held 1: no")
	})
}

// The reason for a database error names the objects, and never the values that its message quotes.
func TestReasonsOfDatabaseErrors(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.MustExec(t, db, `CREATE TABLE cards (id integer PRIMARY KEY, number varchar(100) NOT NULL, parent integer,
			CONSTRAINT one_card UNIQUE (number), CONSTRAINT positive_id CHECK (id > 0),
			CONSTRAINT known_parent FOREIGN KEY (parent) REFERENCES cards (id))`)
		const imitation = "' for key '" + fixture.Secret + "'" // It looks like the end of MySQL's message.
		fixture.MustExec(t, db, "INSERT INTO cards VALUES (1, ?, NULL)", imitation)
		onMySQL := func(mysql, mariadb string) string {
			if testdb.Of(t).Has(testdb.MySQL) && strings.Contains(fixture.QueryValue[string](t, db, "SELECT version()"), "MariaDB") {
				return mariadb
			}
			return mysql
		}
		convertSecret := fixture.PerDatabase[string]{
			Postgres: "SELECT '" + fixture.Secret + "'::int",
			MySQL:    "INSERT INTO cards VALUES ('" + fixture.Secret + "', '', NULL)",
			SQLite:   "SELECT json_extract('{}', '" + fixture.Secret + "')",
		}

		for statement, want := range map[string]fixture.PerDatabase[string]{
			"INSERT INTO cards SELECT 2, number, NULL FROM cards": {
				Postgres: "unique violation, constraint one_card, table cards",
				MySQL:    onMySQL("unique violation, constraint one_card, table cards", "unique violation, constraint one_card"),
				SQLite:   "unique violation, table cards, column number",
			},
			"INSERT INTO cards VALUES (2, NULL, NULL)": {
				Postgres: "not-null violation, table cards, column number",
				MySQL:    "not-null violation, column number",
				SQLite:   "not-null violation, table cards, column number",
			},
			"INSERT INTO cards VALUES (-2, '', NULL)": {
				Postgres: "check violation, constraint positive_id, table cards",
				MySQL:    onMySQL("check violation, constraint positive_id", "check violation, constraint positive_id, table cards"),
				SQLite:   "check violation, constraint positive_id",
			},
			"INSERT INTO cards VALUES (2, '', 3)": {
				Postgres: "foreign-key violation, constraint known_parent, table cards",
				MySQL:    "foreign-key violation, constraint known_parent, table cards",
				SQLite:   "foreign-key violation",
			},
			"SELECT " + fixture.Secret + " FROM cards": {Postgres: "undefined column", MySQL: "undefined column", SQLite: "undefined column"},
			"SELECT 1 FROM " + fixture.Secret:          {Postgres: "undefined table", MySQL: "undefined table", SQLite: "undefined table"},
			convertSecret.Of(t):                        {Postgres: "SQLSTATE 22P02", MySQL: "error 1366", SQLite: "result code 1"},
		} {
			_, _ = idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
				return fmt.Errorf("%s: %w", fixture.Secret, tx.Exec(statement).Error)
			})
			fixture.AwaitListedFailures(t, db, "s e 1: database error: "+want.Of(t))
			fixture.MustExec(t, db, "DELETE FROM idempotency_keys_failures")
		}
	})
}

// An operator must not look for a bug in the handler if the server has ended its session.
func TestReasonOfAKilledSession(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		admin := db.WithContext(idempotency.WithoutScope(t.Context()))
		want := fixture.PerDatabase[string]{Postgres: "SQLSTATE 57P01", MySQL: "connection lost"}
		nextSteps := map[string]func(*gorm.DB) error{
			"a statement": func(tx *gorm.DB) error { return tx.Exec("DELETE FROM orders").Error },
		}
		if testdb.Of(t).Has(testdb.MySQL) { // A pipelined connection sends the response with COMMIT, whose outcome is then unknown.
			nextSteps["a response"] = func(tx *gorm.DB) error { return idempotency.RespondRaw(tx, 200, nil, nil) }
		}
		for name, next := range nextSteps {
			_, _ = idempotency.Do(db, "s", name, nil, func(tx *gorm.DB) error {
				fixture.KillSession(t, admin, uint32(fixture.SessionID(t, tx)))
				return next(tx)
			})
			fixture.AwaitListedFailures(t, db, "s "+name+" 1: database error: "+want.Of(t))
			fixture.MustExec(t, db, "DELETE FROM idempotency_keys_failures")
		}
	}, testdb.Server)
}

// Drivers report this error without a number, and also after a context has ended.
func TestReasonOfABadConnection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		want := fixture.PerDatabase[string]{Postgres: "driver: bad connection", MySQL: "database error: connection lost", SQLite: "driver: bad connection"}
		fixture.FailDelivery(t, db, "e", fmt.Errorf("%s: %w", fixture.Secret, driver.ErrBadConn))
		fixture.AwaitListedFailures(t, db, "s e 1: "+want.Of(t))

		fixture.FailDelivery(t, db, "e", errors.Join(driver.ErrBadConn, context.DeadlineExceeded))
		fixture.AwaitListedFailures(t, db, "s e 2: context deadline exceeded")
	})
}

// A process may be deployed before the migration that creates the table. Only its first failure is logged.
func TestMissingFailuresTableAffectsNothingElse(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		fixture.MustExec(t, db, "ALTER TABLE idempotency_keys_failures RENAME TO absent")
		requireUnlistedFailures(t, db, logs)
		fixture.RequireProcessed(t, db, "e")
		fixture.RequireNoError(t, idempotency.CheckSchema(t.Context(), db))
		_, err := fixture.NewSweeper(t, db, idempotency.SweeperConfig{}).Sweep(t.Context())
		fixture.RequireNoError(t, err)
		if logged := logs.LinesAt("warn"); len(logged) != 1 {
			t.Errorf("got warnings %q, want only the first", logged)
		}

		fixture.MustExec(t, db, "ALTER TABLE absent RENAME TO idempotency_keys_failures")
		fixture.FailDelivery(t, db, "later", reasonError("declined"))
		fixture.Eventually(t, "a failure is listed without a restart", func() bool {
			return slices.Contains(fixture.ListFailures(t, db), "s later 1: declined")
		})
	})
}

func TestForbiddenFailuresTableDoesNotAffectDelivery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		options := fixture.DBOptions{DSN: testdb.Of(t).DSN(t), GORM: gorm.Config{Logger: logs}}
		admin := fixture.OpenDB(t, fixture.DBOptions{DSN: options.DSN})
		if testdb.Of(t).Has(testdb.PostgreSQL) {
			role := fixture.NewRole(t, admin)
			fixture.MustExec(t, admin, "GRANT SELECT, INSERT ON idempotency_keys TO "+role)
			requireUnlistedFailures(t, fixture.OpenAsRole(t, role, options), logs)
			return
		}
		user := rand.Text()
		fixture.MustExec(t, admin, "CREATE USER '"+user+"'@localhost")
		defer fixture.MustExec(t, admin, "DROP USER '"+user+"'@localhost")
		fixture.MustExec(t, admin, "GRANT SELECT, INSERT, UPDATE ON idempotency_keys TO '"+user+"'@localhost")
		fixture.MustExec(t, admin, "GRANT CREATE ON orders TO '"+user+"'@localhost")
		options.DSN = strings.Replace(options.DSN, "root", user, 1)
		requireUnlistedFailures(t, fixture.OpenDB(t, options), logs)
	}, testdb.Server)
}

// requireUnlistedFailures checks that deliveries return their own errors, and that one warning says what to do.
func requireUnlistedFailures(t *testing.T, db *gorm.DB, logs *fixture.LogRecorder) {
	t.Helper()
	for range 3 {
		fixture.FailDelivery(t, db, "e", reasonError("declined"))
	}
	fixture.Eventually(t, "a warning is logged", func() bool { return len(logs.LinesAt("warn")) > 0 })
	if logged := logs.LinesAt("warn"); len(logged) != 1 || !strings.Contains(logged[0], "run the migrations and grant the privileges") {
		t.Errorf("got warnings %q, want one that failures are not listed", logged)
	}
}

// secondsAgo is the time n seconds ago, for a column n.
var secondsAgo = fixture.PerDatabase[string]{
	Postgres: "now() - n * interval '1 second'",
	MySQL:    "UTC_TIMESTAMP(6) - INTERVAL n SECOND",
	SQLite:   "strftime('%Y-%m-%d %H:%M:%f000', 'now', -n || ' seconds')",
}

// insertFailures adds failures of the events first to last, each of which happened as many seconds ago as its ID.
func insertFailures(t *testing.T, db *gorm.DB, first, last int) {
	t.Helper()
	fixture.MustExec(t, db, fmt.Sprintf(`INSERT INTO idempotency_keys_failures
		WITH RECURSIVE series (i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM series WHERE i < 319)
		SELECT 's', concat(n), 1, %[1]s, %[1]s, ''
		FROM (SELECT %[2]d + 320 * a.i + b.i AS n FROM series AS a, series AS b) AS numbers WHERE n <= %[3]d`, secondsAgo.Of(t), first, last))
}

// A sweep deletes the failures that have expired or been resolved, however many there are.
func TestFailuresAreSwept(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Retention: fixture.Day}})
		const expired = 100_000
		insertFailures(t, db, 1, 2)
		insertFailures(t, db, expired, expired+store.FailureBatchSize)
		fixture.RequireProcessed(t, db, "2")
		_, err := fixture.NewSweeper(t, db, idempotency.SweeperConfig{}).Sweep(t.Context())
		fixture.RequireNoError(t, err)
		fixture.AwaitFailureRows(t, db, "TRUE", 1)
		fixture.AssertListedFailures(t, db, "s 1 1: ")
	})
}

func TestFailuresAreKeptForTheRetentionOfTheirSource(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const long = "café's shop?"
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{
			Retention: 2 * fixture.Day,
			Sources: map[string]idempotency.SourceConfig{
				long:      {Retention: 45 * fixture.Day},
				"short":   {Retention: time.Hour},
				"forever": {Retention: math.MaxInt64},
			},
		}})
		failure := func(source, id string, age time.Duration) testsql.Failure {
			return testsql.Failure{Source: source, EventID: id, Last: time.Now().Add(-age)}
		}
		fixture.MustExec(t, db, testsql.InsertFailures(t,
			failure(long, "kept", 44*fixture.Day), failure(long, "expired", 46*fixture.Day),
			failure("short", "kept", fixture.Day), failure("short", "expired", 3*fixture.Day),
			failure("other", "kept", fixture.Day), failure("other", "expired", 3*fixture.Day),
			failure("forever", "kept", 1000*fixture.Day),
		))

		requireSwept(t, fixture.NewSweeper(t, db, idempotency.SweeperConfig{}), 0)
		for id, want := range map[string]int{"kept": 4, "expired": 0} {
			if got := fixture.QueryValue[int](t, db, "SELECT count(*) FROM idempotency_keys_failures WHERE event_id = ?", id); got != want {
				t.Errorf("got %d %s failures, want %d", got, id, want)
			}
		}
	})
}

func TestEventsOfABatchAreListedByTheirOwnIDs(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for _, body := range []string{"first", "second"} {
			events := []idempotency.Event{{ID: "a"}, {ID: "bad"}, {ID: "changed", Body: []byte(body)}}
			_, _ = idempotency.DoBatch(db, "s", events, func(_ *gorm.DB, fresh []idempotency.Event) error {
				if strings.Contains(fmt.Sprint(fresh), "bad") {
					return fixture.DeclinedError{}
				}
				return nil
			})
		}
		fixture.AwaitListedFailures(t, db, "s bad 2: the card was declined", "s changed 1: event id reused with another payload")
	})
}

func TestTransactionLeftOpenIsListedWithItsReason(t *testing.T) {
	t.Parallel()
	fixture.EachOf(t, []string{"Do", "DoBatch", "Handler", "EventID", "IdempotencyKey"}, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		err := enter(db, "e", func(tx *gorm.DB) error { return fixture.GlobalHandle(db, tx).Begin().Error })
		fixture.RequireFailure(t, err, store.ErrTxStillOpen)
		fixture.Eventually(t, "the failure is listed", func() bool { return len(fixture.ListFailures(t, db)) > 0 })
		if line := fixture.ListFailures(t, db)[0]; !strings.Contains(line, "still open; commit it or roll it back") {
			t.Errorf("got %q, want the open transaction as the reason", line)
		}
	})
}
