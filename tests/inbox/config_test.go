package inbox_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestNewRejectsAnInvalidConfig(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newAppWithoutTable(t, setup{})
		for field, config := range map[string]inbox.Config{
			"Workers":         {Workers: -1},
			"MaxAttempts":     {MaxAttempts: -1},
			"Timeout":         {Timeout: -time.Second},
			"PollInterval":    {PollInterval: 5}, // A bare number means nanoseconds.
			"ShutdownTimeout": {ShutdownTimeout: 20},
		} {
			_, err := inbox.New(a.db, config)
			var configErr *idempotency.ConfigError
			if !errors.As(err, &configErr) || !strings.Contains(configErr.Field, field) {
				t.Errorf("got error %v, want a ConfigError for %s", err, field)
			}
		}
		_, err := inbox.New(a.db, inbox.Config{})
		requireNoError(t, err)
	})
}

func TestNewWarnsOfAShorterHandlerTimeout(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const warning = "the plugin's HandlerTimeout"
		a := newAppWithoutTable(t, setup{inbox: inbox.Config{Timeout: time.Minute}})
		a.requireLogged(warning, 0)
		for timeout, warnings := range map[time.Duration]int{0: 0, time.Second: 0, time.Minute: 1} {
			limited := setup{plugin: idempotency.Config{HandlerTimeout: time.Second}, inbox: inbox.Config{Timeout: timeout}}
			a.another(limited).requireLogged(warning, warnings)
		}
	})
}

func TestLogErrorsAddsTheFirstLine(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{MaxAttempts: 2, Backoff: constantBackoff(0), LogErrors: true}})
		a.Handle(jobs, func(_ *gorm.DB, m inbox.Message) error {
			if m.ID == "panics" {
				panic("no customer")
			}
			return errors.New("100%s \x1b[2J\rfull:\n\tsecond line")
		})
		a.add("fails", "panics")
		a.runOnce()
		a.requireLogged(`the handler returned an error: "100%s \x1b[2J\rfull:";`, 2) // The second is about the dead letter.
		a.requireLogged(`the handler panicked: "no customer";`, 2)
		a.requireLogged("second line", 0)
	})
}

func TestLogErrorsKeepsTheCauseOfAFailedConnection(t *testing.T) {
	t.Parallel()
	config, err := pgconn.ParseConfig("postgres://app@127.0.0.1/shop?sslmode=prefer") // pgx tries with and without TLS.
	requireNoError(t, err)
	config.DialFunc = func(context.Context, string, string) (net.Conn, error) { return nil, errors.New("no route") }
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{LogErrors: true}})
		a.Handle(jobs, func(tx *gorm.DB, _ inbox.Message) error {
			_, err := pgconn.ConnectConfig(tx.Statement.Context, config)
			return err
		})
		a.add("fails")
		a.runOnce()
		a.requireLogged(`dial error: no route";`, 1)
	})
}

func TestNewRejectsAnUnusableHandle(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newAppWithoutTable(t, setup{})
		_, err := inbox.New(nil, inbox.Config{})
		requireError(t, err, idempotency.ErrUnsupported)

		requireError(t, a.db.Transaction(func(tx *gorm.DB) error {
			_, err := inbox.New(tx, inbox.Config{})
			return err
		}), idempotency.ErrUnsupported)

		pool, err := a.db.DB()
		requireNoError(t, err)
		withoutPlugin, err := gorm.Open(testdb.Of(t).PoolDialector(pool), &gorm.Config{Logger: logger.Discard})
		requireNoError(t, err)
		_, err = inbox.New(withoutPlugin, inbox.Config{})
		requireError(t, err, idempotency.ErrNotRegistered)
	})
}

// A key that expired during a backoff would let the retry reprocess the event.
func TestRetentionMustExceedTheLongestBackoff(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		sources := map[string]idempotency.SourceConfig{"brief": {Retention: time.Minute}}
		a := newAppWithoutTable(t, setup{plugin: idempotency.Config{Retention: 2 * time.Hour, Sources: sources}})
		_, err := inbox.New(a.db, inbox.Config{})
		requireError(t, err, idempotency.ErrInvalidConfig)

		longInTheMiddle := func(attempt int) time.Duration { return map[int]time.Duration{3: day}[attempt] }
		_, err = inbox.New(a.db, inbox.Config{MaxAttempts: 10, Backoff: longInTheMiddle})
		requireError(t, err, idempotency.ErrInvalidConfig)

		requirePanic(t, "a source with a short retention", func() { a.Handle("brief", storeMessage) })
	})
}

func TestInvalidHandlersPanic(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newAppWithoutTable(t, setup{})
		a.Handle("github", storeMessage)
		requirePanic(t, "a second handler", func() { a.Handle("github", storeMessage) })
		requirePanic(t, "a webhook as the second handler", func() { a.Webhook(webhook.GitHub(secret), storeEvent) })
		requirePanic(t, "an empty source", func() { a.Handle("", storeMessage) })
		requirePanic(t, "Handle with nil", func() { a.Handle(jobs, nil) })
		requirePanic(t, "HandleExternal with nil", func() { a.HandleExternal(jobs, nil) })
		requirePanic(t, "Webhook with nil", func() { a.Webhook(webhook.Stripe(secret), nil) })
		requirePanic(t, "an incomplete sender", func() { a.Webhook(webhook.Sender{Source: "custom"}, storeEvent) })
	})
}

// exercise uses every operation of the inbox. observer is another process, which sees only what has committed.
func exercise(a, observer *app) {
	t := a.t
	t.Helper()
	isBroken := true
	endpoint := a.Webhook(webhook.GitHub(secret), storeEvent)
	a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
		if isBroken {
			return failAfterWrite(tx, m)
		}
		return storeMessage(tx, m)
	})
	deliver(t, endpoint, gitHubRequest(t, "d1", "{}"))
	a.add("retried 🧾", "discarded")
	observer.requireCounts(3, 0)
	a.runOnce()
	observer.requireCounts(0, 2)
	requireEqual(t, "dead letters", len(a.deadLetters(inbox.Filter{})), 2)

	isBroken = false
	a.retry(inbox.Filter{ID: "retried 🧾"}, 1)
	observer.requireCounts(1, 1)
	_, err := a.Discard(t.Context(), inbox.Filter{})
	requireNoError(t, err)
	observer.requireCounts(1, 0)
	a.runOnce()

	// An earlier read must not leave a snapshot that hides new messages.
	a.requireCounts(0, 0)
	observer.add("later", "retried 🧾")
	a.requireCounts(2, 0)
	a.runOnce()
	observer.requireCounts(0, 0)
	requireEqual(t, "orders", observer.count("orders"), 3)
}

func TestInboxFollowsConfigTable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		custom := immediateRetries()
		custom.plugin.Table = "Shop_Keys"
		a := newApp(t, custom)
		a.migrate(migrations.WithTable("Shop_Keys"))
		exercise(a, a.another(custom))
		a.add("pending")
		requireEqual(t, "rows in the custom table", a.count("Shop_Keys_inbox"), 1)
		a.requireEmpty()
	})
}

// withParameter returns a dialector function that adds a parameter to the DSN.
func withParameter(t *testing.T, parameter string) func(string) gorm.Dialector {
	return func(dsn string) gorm.Dialector {
		separator := " "
		if strings.Contains(dsn, "?") {
			separator = "&"
		} else if strings.Contains(dsn, "://") {
			separator = "?"
		}
		return testdb.Of(t).Dialector(dsn + separator + parameter)
	}
}

func TestSessionSettingsDoNotAffectTheInbox(t *testing.T) {
	t.Parallel()
	parameters := map[string][]string{
		"postgres": {"default_query_exec_mode=simple_protocol", "timezone=Asia/Tokyo", "default_transaction_isolation=serializable"},
		"mysql":    {"clientFoundRows=true", "interpolateParams=true", "parseTime=false", "charset=latin1", "time_zone=%27%2B09%3A00%27&loc=America%2FLima"},
		"sqlite":   {"_txlock=immediate", "_time_format=sqlite"},
	}
	testdb.Each(t, func(t *testing.T) {
		observer := newApp(t, setup{})
		for _, parameter := range parameters[testdb.Of(t).Name] {
			t.Log(parameter)
			s := immediateRetries()
			s.dialector = withParameter(t, parameter)
			a := observer.another(s)
			pool, err := a.db.DB()
			requireNoError(t, err)
			pool.SetMaxOpenConns(1) // Whatever one operation leaves in the session reaches the next.
			exercise(a, observer)
			requireNoError(t, pool.Close())
			observer.exec("DELETE FROM orders")
			observer.exec("DELETE FROM idempotency_keys")
		}
	})
}

// The plugin rejects deliveries on such connections, but the endpoint claims no key and would not notice. It must not
// acknowledge an event that is never committed.
func TestAddCommitsWithoutAutocommit(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		worker := newApp(t, setup{})
		worker.Webhook(webhook.GitHub(secret), storeEvent)
		worker.Handle(jobs, storeMessage)
		var ids []string
		for _, parameters := range []string{"autocommit=0", "autocommit=0&sql_mode=%27%27"} {
			a := worker.another(setup{dialector: withParameter(t, parameters)})
			deliver(t, a.Webhook(webhook.GitHub(secret), storeEvent), gitHubRequest(t, parameters, "{}"))
			a.add(parameters, parameters)
			worker.requireCounts(2, 0)

			_ = a.RunOnce(t.Context()) // It cannot process the messages, and must not lose them.
			pool, err := a.db.DB()
			requireNoError(t, err)
			requireNoError(t, pool.Close())
			worker.drain()
			ids = append(ids, parameters, parameters)
			worker.requireOrders(ids...)
		}
	}, testdb.MySQL)
}

// atServerTime returns a second process for which the server's clock has stopped at now.
func (a *app) atServerTime(now time.Time) *app {
	a.t.Helper()
	if testdb.Of(a.t).Has(testdb.MySQL) {
		return a.another(setup{dialector: withParameter(a.t, fmt.Sprint("timestamp=", now.Unix()))})
	}
	schema := fmt.Sprint("clock_", now.Unix())
	a.exec("CREATE SCHEMA " + schema)
	for _, function := range []string{"now", "statement_timestamp", "clock_timestamp"} {
		a.exec(fmt.Sprintf("CREATE FUNCTION %s.%s() RETURNS timestamptz LANGUAGE sql AS 'SELECT to_timestamp(%d)'", schema, function, now.Unix()))
	}
	return a.another(setup{dialector: withParameter(a.t, "search_path=public,"+schema+",pg_catalog")})
}

func TestInboxUsesTheServersClock(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		receipt := time.Date(2020, time.January, 1, 0, 0, 0, 0, time.UTC)
		a := newApp(t, setup{})
		a.atServerTime(receipt).add("a")
		var ages list[time.Duration]
		for _, elapsed := range []time.Duration{10 * time.Minute, 30 * time.Minute, 2 * time.Hour, 4 * time.Hour} {
			worker := a.atServerTime(receipt.Add(elapsed))
			worker.Handle(jobs, func(_ *gorm.DB, m inbox.Message) error {
				ages.add(m.Age.Truncate(10 * time.Minute))
				return errHandler
			})
			requireEqual(t, "age of the oldest message", worker.stats().Oldest, elapsed)
			worker.runOnce()
		}
		requireList(t, "ages", &ages, 10*time.Minute, 2*time.Hour, 4*time.Hour) // The backoff is an hour.
		requireEqual(t, "receipt", a.onlyDeadLetter().ReceivedAt.UTC(), receipt)

		// The retention is 30 days, and begins again with each attempt that finds no key.
		_, err := a.atServerTime(receipt.Add(30*day+5*time.Hour)).Retry(t.Context(), inbox.Filter{})
		requireError(t, err, inbox.ErrExpired)
		a.atServerTime(receipt.Add(30*day+3*time.Hour)).retry(inbox.Filter{}, 1)
	}, testdb.Server)
}

type spanKey struct{}

func TestAttemptsAreObservedAndTraced(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		var events list[string]
		s := immediateRetries()
		s.plugin.Observe = func(_ context.Context, o idempotency.Observation) {
			events.add(fmt.Sprint(o.Kind, " ", o.Source, "/", o.EventID))
		}
		s.plugin.Trace = func(ctx context.Context, call idempotency.Call) (context.Context, func(error)) {
			end := func(err error) { events.add(fmt.Sprint("end of span, failed: ", errors.Is(err, errHandler))) }
			return context.WithValue(ctx, spanKey{}, call.Source+"/"+call.EventID), end
		}
		a := newApp(t, s)
		endpoint := a.Webhook(webhook.Stripe(secret), func(tx *gorm.DB, _ webhook.Event) error {
			events.add(fmt.Sprint("handler in span ", tx.Statement.Context.Value(spanKey{})))
			if m, _ := inbox.FromContext(tx.Statement.Context); m.Attempt == 1 {
				return errHandler
			}
			return nil
		})
		serve(endpoint, gitHubRequest(t, "d1", "{}"))
		for range 2 {
			deliver(t, endpoint, stripeRequest(t, stripeEvent))
			a.runOnce()
		}
		requireList(t, "events", &events,
			"refused stripe/",
			"handler in span stripe/evt_1", "failed stripe/evt_1", "end of span, failed: true",
			"handler in span stripe/evt_1", "executed stripe/evt_1", "end of span, failed: false",
			"replayed stripe/evt_1", "end of span, failed: false",
		)
	})
}

func TestEveryEndpointWarnsOfAnInvalidIgnore(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for pointer, want := range map[string]int{"/api_version": 0, "api_version": 4} {
			a := newApp(t, setup{})
			sender := webhook.Stripe("whsec_test")
			sender.Ignore = append(sender.Ignore, pointer)
			a.Webhook(sender, storeEvent)
			webhook.Handler(a.db, sender, storeEvent)
			webhook.EventID(a.db, sender)
			webhook.Accept(a.db, sender, func(context.Context, webhook.Event) error { return nil })
			a.requireLogged("Sender.Ignore", want)
		}
	})
}

// SQLite's own functions cannot read the format in which modernc.org/sqlite writes a time.Time, so no worker could reserve
// the message.
func TestUnusableDueTimeIsReported(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.Handle(jobs, func(*gorm.DB, inbox.Message) error { return nil })
		a.add("copied")
		requireNoError(t, a.db.Exec("UPDATE idempotency_keys_inbox SET run_at = '2020-01-01 00:00:00 +0000 UTC'").Error)
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		requireContains(t, fmt.Sprint(a.RunOnce(ctx)), "run_at must be")
	}, testdb.SQLite)
}
