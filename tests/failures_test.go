package tests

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
	"github.com/gorm-idempotency/idempotency/internal/store/backends"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// declinedError has a Reason that is safe to show, and an error text that is not.
type declinedError struct{}

func (declinedError) Error() string  { return "declined: " + secret }
func (declinedError) Reason() string { return "the card was declined" }

// listFailures returns the failure log, with one line per event.
func listFailures(t testing.TB, db *gorm.DB) (lines []string) {
	t.Helper()
	admin := backends.New(store.Table{Name: store.DefaultTable})[db.Name()].Admin(db)
	failures, err := admin.ListFailures(context.Background(), store.Filter{Limit: 100})
	requireNoError(t, err)
	for _, f := range failures {
		lines = append(lines, fmt.Sprintf("%s %s %d: %s", f.Key.Source, f.Key.EventID, f.Times, f.Reason))
	}
	return lines
}

// A failed event is listed until it is processed. The entry has a reason, but contains neither the payload nor the text
// of the handler's error.
func TestFailedEventsAreListed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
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
				handler: fail(errors.New(secret)),
				reason:  "handler error (message not stored; see the application's log, or set Config.StoreErrorText)",
			},
			{
				db:      db,
				handler: fail(fmt.Errorf("%s: %w", secret, &time.ParseError{Value: secret})),
				reason:  "error of type *time.ParseError (message not stored; see the application's log, or set Config.StoreErrorText)",
			},
			{db: db, handler: fail(fmt.Errorf("%s: %w", secret, declinedError{})), reason: "the card was declined"},
			{db: db, handler: fail(fmt.Errorf("%s: %w", secret, gorm.ErrRecordNotFound)), reason: "record not found"},
			{
				db: db,
				handler: func(tx *gorm.DB) error {
					_, _, err := idempotency.DoValue(tx, "s", "inner", nil, func(tx *gorm.DB) (int, error) {
						return 0, idempotency.Respond(tx, 200, secret)
					})
					return err
				},
				reason: "Respond was called twice, or inside DoValue or DoBatch",
			},
			{db: db, handler: func(*gorm.DB) error { panic(secret) }, reason: "the handler panicked or called runtime.Goexit"},
			{db: db.WithContext(cancelled), handler: mustNotRun(t), reason: "context canceled"},
		} {
			id := "سفارش '\\" + strings.Repeat("é", 20)
			func() {
				defer func() { _ = recover() }()
				_, _ = idempotency.Do(c.db, "s", id, []byte(secret), c.handler)
			}()
			awaitListedFailures(t, db, "s "+id+" 1: "+c.reason)
			_, _ = idempotency.Do(db, "s", id, []byte(secret), fail(declinedError{}))
			awaitListedFailures(t, db, "s "+id+" 2: the card was declined")
			_, err := idempotency.Do(db, "s", id, []byte(secret), placeOrder("placed "+c.reason))
			requireNoError(t, err)
			if got := listFailures(t, db); got != nil {
				t.Errorf("got failures %s after the event was processed, want none", got)
			}
			_, err = idempotency.Do(db, "s", id, []byte("another"), mustNotRun(t))
			requireError(t, err, idempotency.ErrDigestMismatch)
			awaitListedFailures(t, db, "s "+id+" 3: event id reused with another payload")
			mustExec(t, db, "DELETE FROM idempotency_keys")
			mustExec(t, db, "DELETE FROM idempotency_keys_failures")
		}
	})
}

func TestStoreErrorText(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{config: idempotency.Config{StoreErrorText: true}})
		for i, c := range []struct {
			err    error
			reason string
		}{
			{err: fmt.Errorf("order 7: %w", gorm.ErrRecordNotFound), reason: "order 7: record not found"},
			{err: errors.New("a\x00\xff" + strings.Repeat("😀", 300)), reason: "a" + strings.Repeat("😀", 199)},
			{err: declinedError{}, reason: "the card was declined"},
		} {
			_, _ = idempotency.Do(db, "s", "id", nil, func(*gorm.DB) error { return c.err })
			awaitListedFailures(t, db, fmt.Sprintf("s id %d: %s", i+1, c.reason))
		}

		// Queries recognize a mismatch by its reason.
		_, err := idempotency.Do(db, "s", "id", nil, placeOrder("placed"))
		requireNoError(t, err)
		_, err = idempotency.Do(db, "s", "id", []byte("another"), mustNotRun(t))
		requireError(t, err, idempotency.ErrDigestMismatch)
		awaitListedFailures(t, db, "s id 4: event id reused with another payload")
	})
}

// Nothing is listed for a joined call, whose outcome the caller decides, for a duplicate in flight, for Replay, or for
// an event that is skipped because it belongs to another consumer.
func TestInFlightJoinedAndSkippedCallsAreNotListed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		holder := holdKey(t, db, "s", "held", nil)
		failure := reasonError("no")
		fail := func(*gorm.DB) error { return failure }
		_, err := idempotency.Do(db, "s", "held", nil, mustNotRun(t), idempotency.WithWait(0))
		assertError(t, err, idempotency.ErrInFlight)
		holder.release(failure) // Its own failure is the only one.
		_, err = idempotency.Replay(db, "s", "never", nil)
		assertError(t, err, idempotency.ErrKeyNotFound)
		assertError(t, db.Transaction(func(tx *gorm.DB) error {
			_, err := idempotency.Do(tx, "s", "joined", nil, fail)
			return err
		}), failure)
		_, err = idempotency.Do(db, "s", "another's", nil, func(*gorm.DB) error { return idempotency.ErrSkip })
		assertError(t, err, idempotency.ErrSkip)
		awaitListedFailures(t, db, "s held 1: no")
	})
}

// The reason for a database error names the objects, and never the values that its message quotes.
func TestReasonsOfDatabaseErrors(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{config: readCommitted})
		mustExec(t, db, `CREATE TABLE cards (id integer PRIMARY KEY, number varchar(100) NOT NULL, parent integer,
			CONSTRAINT one_card UNIQUE (number), CONSTRAINT positive_id CHECK (id > 0),
			CONSTRAINT known_parent FOREIGN KEY (parent) REFERENCES cards (id))`)
		const imitation = "' for key '" + secret + "'" // It looks like the end of MySQL's message.
		mustExec(t, db, "INSERT INTO cards VALUES (1, ?, NULL)", imitation)
		onMySQL := func(mysql, mariadb string) string {
			if testdb.Of(t).Has(testdb.MySQL) && strings.Contains(queryValue[string](t, db, "SELECT version()"), "MariaDB") {
				return mariadb
			}
			return mysql
		}
		convertSecret := perDatabase[string]{
			postgres: "SELECT '" + secret + "'::int",
			mysql:    "INSERT INTO cards VALUES ('" + secret + "', '', NULL)",
			sqlite:   "SELECT json_extract('{}', '" + secret + "')",
		}

		for statement, want := range map[string]perDatabase[string]{
			"INSERT INTO cards SELECT 2, number, NULL FROM cards": {
				postgres: "unique violation, constraint one_card, table cards",
				mysql:    onMySQL("unique violation, constraint one_card, table cards", "unique violation, constraint one_card"),
				sqlite:   "unique violation, table cards, column number",
			},
			"INSERT INTO cards VALUES (2, NULL, NULL)": {
				postgres: "not-null violation, table cards, column number",
				mysql:    "not-null violation, column number",
				sqlite:   "not-null violation, table cards, column number",
			},
			"INSERT INTO cards VALUES (-2, '', NULL)": {
				postgres: "check violation, constraint positive_id, table cards",
				mysql:    onMySQL("check violation, constraint positive_id", "check violation, constraint positive_id, table cards"),
				sqlite:   "check violation, constraint positive_id",
			},
			"INSERT INTO cards VALUES (2, '', 3)": {
				postgres: "foreign-key violation, constraint known_parent, table cards",
				mysql:    "foreign-key violation, constraint known_parent, table cards",
				sqlite:   "foreign-key violation",
			},
			"SELECT " + secret + " FROM cards": {postgres: "undefined column", mysql: "undefined column", sqlite: "undefined column"},
			"SELECT 1 FROM " + secret:          {postgres: "undefined table", mysql: "undefined table", sqlite: "undefined table"},
			convertSecret.of(t):                {postgres: "SQLSTATE 22P02", mysql: "error 1366", sqlite: "result code 1"},
		} {
			_, _ = idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
				return fmt.Errorf("%s: %w", secret, tx.Exec(statement).Error)
			})
			awaitListedFailures(t, db, "s e 1: database error: "+want.of(t))
			mustExec(t, db, "DELETE FROM idempotency_keys_failures")
		}
	})
}

// An operator must not look for a bug in the handler if the server has ended its session.
func TestReasonOfAKilledSession(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		admin := db.WithContext(idempotency.WithoutScope(t.Context()))
		want := perDatabase[string]{postgres: "SQLSTATE 57P01", mysql: "connection lost"}
		nextSteps := map[string]func(*gorm.DB) error{
			"a statement": func(tx *gorm.DB) error { return tx.Exec("DELETE FROM orders").Error },
		}
		if testdb.Of(t).Has(testdb.MySQL) { // A pipelined connection sends the response with COMMIT, whose outcome is then unknown.
			nextSteps["a response"] = func(tx *gorm.DB) error { return idempotency.RespondRaw(tx, 200, nil, nil) }
		}
		for name, next := range nextSteps {
			_, _ = idempotency.Do(db, "s", name, nil, func(tx *gorm.DB) error {
				killSession(t, admin, uint32(sessionID(t, tx)))
				return next(tx)
			})
			awaitListedFailures(t, db, "s "+name+" 1: database error: "+want.of(t))
			mustExec(t, db, "DELETE FROM idempotency_keys_failures")
		}
	}, testdb.Server)
}

// Drivers report this error without a number, and also after a context has ended.
func TestReasonOfABadConnection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		want := perDatabase[string]{postgres: "driver: bad connection", mysql: "database error: connection lost", sqlite: "driver: bad connection"}
		failDelivery(t, db, "e", fmt.Errorf("%s: %w", secret, driver.ErrBadConn))
		awaitListedFailures(t, db, "s e 1: "+want.of(t))

		failDelivery(t, db, "e", errors.Join(driver.ErrBadConn, context.DeadlineExceeded))
		awaitListedFailures(t, db, "s e 2: context deadline exceeded")
	})
}

// A process may be deployed before the migration that creates the table. Only its first failure is logged.
func TestMissingFailuresTableAffectsNothingElse(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &logRecorder{}
		db := openDB(t, dbOptions{gorm: gorm.Config{Logger: logs}})
		mustExec(t, db, "ALTER TABLE idempotency_keys_failures RENAME TO absent")
		requireUnlistedFailures(t, db, logs)
		requireProcessed(t, db, "e")
		requireNoError(t, idempotency.CheckSchema(t.Context(), db))
		_, err := newSweeper(t, db, idempotency.SweeperConfig{}).Sweep(t.Context())
		requireNoError(t, err)
		if logged := logs.linesAt("warn"); len(logged) != 1 {
			t.Errorf("got warnings %q, want only the first", logged)
		}

		mustExec(t, db, "ALTER TABLE absent RENAME TO idempotency_keys_failures")
		failDelivery(t, db, "later", reasonError("declined"))
		eventually(t, "a failure is listed without a restart", func() bool {
			return slices.Contains(listFailures(t, db), "s later 1: declined")
		})
	})
}

func TestForbiddenFailuresTableDoesNotAffectDelivery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &logRecorder{}
		options := dbOptions{dsn: testdb.Of(t).DSN(t), gorm: gorm.Config{Logger: logs}}
		admin := openDB(t, dbOptions{dsn: options.dsn})
		if testdb.Of(t).Has(testdb.PostgreSQL) {
			role := newRole(t, admin)
			mustExec(t, admin, "GRANT SELECT, INSERT ON idempotency_keys TO "+role)
			requireUnlistedFailures(t, openAsRole(t, role, options), logs)
			return
		}
		user := rand.Text()
		mustExec(t, admin, "CREATE USER '"+user+"'@localhost")
		defer mustExec(t, admin, "DROP USER '"+user+"'@localhost")
		mustExec(t, admin, "GRANT SELECT, INSERT, UPDATE ON idempotency_keys TO '"+user+"'@localhost")
		mustExec(t, admin, "GRANT CREATE ON orders TO '"+user+"'@localhost")
		options.dsn = strings.Replace(options.dsn, "root", user, 1)
		requireUnlistedFailures(t, openDB(t, options), logs)
	}, testdb.Server)
}

// requireUnlistedFailures checks that deliveries return their own errors, and that one warning says what to do.
func requireUnlistedFailures(t *testing.T, db *gorm.DB, logs *logRecorder) {
	t.Helper()
	for range 3 {
		failDelivery(t, db, "e", reasonError("declined"))
	}
	eventually(t, "a warning is logged", func() bool { return len(logs.linesAt("warn")) > 0 })
	if logged := logs.linesAt("warn"); len(logged) != 1 || !strings.Contains(logged[0], "run the migrations and grant the privileges") {
		t.Errorf("got warnings %q, want one that failures are not listed", logged)
	}
}

// secondsAgo is the time n seconds ago, for a column n.
var secondsAgo = perDatabase[string]{
	postgres: "now() - n * interval '1 second'",
	mysql:    "UTC_TIMESTAMP(6) - INTERVAL n SECOND",
	sqlite:   "strftime('%Y-%m-%d %H:%M:%f000', 'now', -n || ' seconds')",
}

// insertFailures adds failures of the events first to last, each of which happened as many seconds ago as its ID.
func insertFailures(t *testing.T, db *gorm.DB, first, last int) {
	t.Helper()
	mustExec(t, db, fmt.Sprintf(`INSERT INTO idempotency_keys_failures
		WITH RECURSIVE series (i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM series WHERE i < 319)
		SELECT 's', concat(n), 1, %[1]s, %[1]s, ''
		FROM (SELECT %[2]d + 320 * a.i + b.i AS n FROM series AS a, series AS b) AS numbers WHERE n <= %[3]d`, secondsAgo.of(t), first, last))
}

// A sweep deletes the failures that have expired or been resolved, however many there are.
func TestFailuresAreSwept(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{config: idempotency.Config{Retention: day}})
		const expired = 100_000
		insertFailures(t, db, 1, 2)
		insertFailures(t, db, expired, expired+store.FailureBatchSize)
		requireProcessed(t, db, "2")
		_, err := newSweeper(t, db, idempotency.SweeperConfig{}).Sweep(t.Context())
		requireNoError(t, err)
		awaitFailureRows(t, db, "TRUE", 1)
		assertListedFailures(t, db, "s 1 1: ")
	})
}

func TestFailuresAreKeptForTheRetentionOfTheirSource(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const long = "café's shop?"
		db := openDB(t, dbOptions{config: idempotency.Config{
			Retention: 2 * day,
			Sources: map[string]idempotency.SourceConfig{
				long:      {Retention: 45 * day},
				"short":   {Retention: time.Hour},
				"forever": {Retention: math.MaxInt64},
			},
		}})
		failure := func(source, id string, age time.Duration) testsql.Failure {
			return testsql.Failure{Source: source, EventID: id, Last: time.Now().Add(-age)}
		}
		mustExec(t, db, testsql.InsertFailures(t,
			failure(long, "kept", 44*day), failure(long, "expired", 46*day),
			failure("short", "kept", day), failure("short", "expired", 3*day),
			failure("other", "kept", day), failure("other", "expired", 3*day),
			failure("forever", "kept", 1000*day),
		))

		requireSwept(t, newSweeper(t, db, idempotency.SweeperConfig{}), 0)
		for id, want := range map[string]int{"kept": 4, "expired": 0} {
			if got := queryValue[int](t, db, "SELECT count(*) FROM idempotency_keys_failures WHERE event_id = ?", id); got != want {
				t.Errorf("got %d %s failures, want %d", got, id, want)
			}
		}
	})
}

func TestEventsOfABatchAreListedByTheirOwnIDs(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		for _, body := range []string{"first", "second"} {
			events := []idempotency.Event{{ID: "a"}, {ID: "bad"}, {ID: "changed", Body: []byte(body)}}
			_, _ = idempotency.DoBatch(db, "s", events, func(_ *gorm.DB, fresh []idempotency.Event) error {
				if strings.Contains(fmt.Sprint(fresh), "bad") {
					return declinedError{}
				}
				return nil
			})
		}
		awaitListedFailures(t, db, "s bad 2: the card was declined", "s changed 1: event id reused with another payload")
	})
}

func TestTransactionLeftOpenIsListedWithItsReason(t *testing.T) {
	t.Parallel()
	eachOf(t, []string{"Do", "DoBatch", "Handler", "EventID", "IdempotencyKey"}, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		err := enter(db, "e", func(tx *gorm.DB) error { return globalHandle(db, tx).Begin().Error })
		requireFailure(t, err, store.ErrTxStillOpen)
		eventually(t, "the failure is listed", func() bool { return len(listFailures(t, db)) > 0 })
		if line := listFailures(t, db)[0]; !strings.Contains(line, "still open; commit it or roll it back") {
			t.Errorf("got %q, want the open transaction as the reason", line)
		}
	})
}
