package decisions

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/url"
	"path/filepath"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	mysqldriver "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// eachConsumer runs a test on each database, for each entry point that returns its error to a queue consumer.
func eachConsumer(t *testing.T, test func(t *testing.T, enter fixture.EntryPoint), needs ...testdb.Capability) {
	t.Helper()
	testdb.Each(t, func(t *testing.T) {
		for _, name := range []string{"Do", "joined", "nested", "DoBatch"} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				test(t, fixture.EntryPoints[name])
			})
		}
	}, needs...)
}

func TestDecideOnAHandlersError(t *testing.T) {
	t.Parallel()
	truncated := json.NewDecoder(strings.NewReader(`{"id":`)).Decode(new(any))
	refused := &net.OpError{Op: "dial", Err: errors.New("connection refused")}
	cases := []struct {
		err  error
		want idempotency.Decision
	}{
		{nil, idempotency.Ack},
		{idempotency.Permanent(nil), idempotency.Ack},
		{fixture.ErrRollback, idempotency.Retry},
		{truncated, idempotency.Retry},
		{context.DeadlineExceeded, idempotency.Retry},
		{&url.Error{Op: "Post", Err: refused}, idempotency.Retry},
		{idempotency.Permanent(truncated), idempotency.DeadLetter},
		{fmt.Errorf("decode: %w", idempotency.Permanent(fixture.ErrRollback)), idempotency.DeadLetter},
	}
	eachConsumer(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for i, c := range cases {
			err := enter(db, fmt.Sprint(i), func(*gorm.DB) error { return c.err })
			fixture.AssertDecision(t, err, c.want)
			if !errors.Is(err, c.err) {
				t.Errorf("got %v, want %v", err, c.err)
			}
		}
		fixture.AssertDecision(t, enter(db, "", fixture.MustNotRun(t)), idempotency.DeadLetter)
		fixture.AssertDecision(t, enter(db, "invalid SQL", func(tx *gorm.DB) error { return tx.Exec("INSERT INTO orders (event) VALUES (NULL)").Error }), idempotency.Retry)
		fixture.AssertDecision(t, enter(db, "conflict", batchConflict(t)), idempotency.Pause)
	})
}

type card struct {
	Token string `json:"-"`
}

func returnCard(db *gorm.DB, id string, value card, opts ...idempotency.Option) error {
	_, _, err := idempotency.DoValue(db, "cards", id, nil, func(*gorm.DB) (card, error) { return value, nil }, opts...)
	return err
}

func TestResponseThatCannotBeStoredIsRetried(t *testing.T) {
	t.Parallel()
	eachConsumer(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{MaxResponseBytes: 100}})
		for id, handler := range map[string]func(*gorm.DB) error{
			"lost field":    func(tx *gorm.DB) error { return returnCard(tx, "e", card{Token: "token"}) },
			"unmarshalable": fixture.RespondJSON(func() {}),
			"too large":     fixture.RespondJSON(strings.Repeat("x", 100)),
		} {
			fixture.AssertDecision(t, enter(db, id, handler), idempotency.Retry)
		}
	})
}

func TestFixedValueRecordsTheCharge(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		charges := make(map[string]bool)
		charge := idempotency.WithBefore(func(_ context.Context, key string) error {
			charges[key] = true
			return nil
		})
		fixture.AssertDecision(t, returnCard(db, "e", card{Token: "token"}, charge), idempotency.Retry)
		fixture.AssertDecision(t, returnCard(db, "e", card{}, charge), idempotency.Ack)
		if len(charges) != 1 {
			t.Errorf("got %d charges, want 1", len(charges))
		}
	})
}

func TestDecidePausesUntilTheProgramOrTheTableIsFixed(t *testing.T) {
	t.Parallel()
	eachConsumer(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Table: "missing"}})
		fixture.AssertDecision(t, enter(db, "e", fixture.MustNotRun(t)), idempotency.Pause)
		delete(db.Plugins, idempotency.New(idempotency.Config{}).Name())
		fixture.AssertDecision(t, enter(db, "e", fixture.MustNotRun(t)), idempotency.Pause)
	})
}

func TestDecidePausesForAnInvalidSource(t *testing.T) {
	t.Parallel()
	results, _ := idempotency.DoBatch(fixture.OpenOffline(t), "", fixture.EventsOf("a"), fixture.PlaceOrders)
	fixture.AssertDecision(t, results[0].Err, idempotency.Pause)
	fixture.AssertDecision(t, idempotency.Permanent(results[0].Err), idempotency.DeadLetter)
}

func TestDecidePausesWhileAnEventIsInFlight(t *testing.T) {
	t.Parallel()
	eachConsumer(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Wait: -1}})
		defer holdBatchKey(t, db, "e")()
		fixture.AssertDecision(t, enter(db, "e", fixture.MustNotRun(t)), idempotency.Pause)
	})
}

type dialFunc func(ctx context.Context, network, address string) (net.Conn, error)

// openWithOutage opens a handle that connects for each transaction. After beginOutage, it connects using the argument.
func openWithOutage(t *testing.T) (db *gorm.DB, beginOutage func(dialFunc)) {
	t.Helper()
	var current atomic.Value
	current.Store(dialFunc(new(net.Dialer).DialContext))
	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		return current.Load().(dialFunc)(ctx, network, address)
	}
	var pool *sql.DB
	if dsn := testdb.Of(t).DSN(t); testdb.Of(t).Has(testdb.MySQL) {
		config, err := mysqldriver.ParseDSN(dsn)
		fixture.RequireNoError(t, err)
		config.DialFunc = dial
		config.Logger = &mysqldriver.NopLogger{}
		connector, err := mysqldriver.NewConnector(config)
		fixture.RequireNoError(t, err)
		pool = sql.OpenDB(connector)
	} else {
		config, err := pgx.ParseConfig(dsn)
		fixture.RequireNoError(t, err)
		config.DialFunc = dial
		pool = stdlib.OpenDB(*config)
	}
	pool.SetMaxIdleConns(-1)
	db = fixture.OpenDB(t, fixture.DBOptions{Dialector: testdb.Of(t).PoolDialector(pool)})
	return db, func(outage dialFunc) { current.Store(outage) }
}

func TestDecidePausesDuringAnOutage(t *testing.T) {
	t.Parallel()
	noServer := filepath.Join(t.TempDir(), "socket")
	outages := []dialFunc{
		func(ctx context.Context, _, _ string) (net.Conn, error) { // Nothing listens.
			return new(net.Dialer).DialContext(ctx, "unix", noServer)
		},
		func(context.Context, string, string) (net.Conn, error) { // A proxy accepts the connection, and closes it.
			client, proxy := net.Pipe()
			return client, proxy.Close()
		},
	}
	eachConsumer(t, func(t *testing.T, enter fixture.EntryPoint) {
		db, beginOutage := openWithOutage(t)
		for _, outage := range outages {
			beginOutage(outage)
			fixture.AssertDecision(t, enter(db, "e", fixture.MustNotRun(t)), idempotency.Pause)
		}
	}, testdb.Server)
}

// The error need not be a driver's: no message can be the cause if the handler has not run.
func TestDecidePausesAfterAnyFailureToClaim(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		expired, cancel := context.WithDeadline(t.Context(), time.Unix(1, 0))
		defer cancel()
		check := func(db *gorm.DB) {
			t.Helper()
			fixture.AssertDecision(t, fixture.ViaDo(db, "e", fixture.MustNotRun(t)), idempotency.Pause)
			for _, events := range [][]idempotency.Event{fixture.NumberedEvents(1), fixture.NumberedEvents(501)} {
				results, _ := idempotency.DoBatch(db, "s", events, fixture.PlaceOrders)
				fixture.AssertDecision(t, results[0].Err, idempotency.Pause)
				fixture.AssertDecision(t, results[len(events)-1].Err, idempotency.Pause)
			}
		}
		check(db.WithContext(expired))

		// The transaction begins, and then the claim violates a constraint.
		fixture.RequireNoError(t, db.Exec("ALTER TABLE idempotency_keys ADD COLUMN tenant integer NOT NULL").Error)
		check(db)

		pool, err := db.DB()
		fixture.RequireNoError(t, err)
		fixture.RequireNoError(t, pool.Close())
		check(db)
	})
}

func TestDecidePausesWhenTheServerEndsAHandlersSession(t *testing.T) {
	t.Parallel()
	eachConsumer(t, func(t *testing.T, enter fixture.EntryPoint) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		admin := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		err := enter(db, "e", func(tx *gorm.DB) error {
			session := fixture.SessionID(t, tx)
			fixture.KillSession(t, admin.WithContext(idempotency.WithoutScope(t.Context())), uint32(session))
			return fixture.InsertOrder(tx, "e")
		})
		want := idempotency.Pause
		if runtime.GOOS == "windows" && errors.As(err, new(*net.OpError)) {
			want = idempotency.Retry // A reset discards the server's unread error there.
		}
		fixture.AssertDecision(t, err, want)
	}, testdb.PostgreSQL)
}

// MySQL closes a session without sending an error.
func TestDecidePausesWhenAHandlersConnectionBreaks(t *testing.T) {
	t.Parallel()
	eachConsumer(t, func(t *testing.T, enter fixture.EntryPoint) {
		db, link := fixture.OpenFaultyMySQL(t, testdb.Of(t).DSN(t))
		link.Follow(func(query string) faultproxy.Fault {
			if strings.Contains(query, "orders") {
				return faultproxy.CutBefore
			}
			return faultproxy.None
		})
		fixture.AssertDecision(t, enter(db, "e", func(tx *gorm.DB) error { return fixture.InsertOrder(tx, "e") }), idempotency.Pause)
	}, testdb.MySQL)
}

// MySQL closes the connection when a statement exceeds max_allowed_packet. If that were a pause, the
// message would block its consumer forever.
func TestDecideCountsAStatementThatExceedsTheServersLimit(t *testing.T) {
	t.Parallel()
	eachConsumer(t, func(t *testing.T, enter fixture.EntryPoint) {
		db, link := fixture.OpenFaultyMySQL(t, testdb.Of(t).DSN(t))
		const limit = 1 << 20
		link.Follow(func(query string) faultproxy.Fault {
			if len(query) > limit {
				return faultproxy.CutBefore
			}
			return faultproxy.None
		})
		// A batch that does not wait pauses if its retry arrives before the server has released the lost connection's key.
		var err error
		attempts := 0
		fixture.Eventually(t, "a delivery is not blocked by its own earlier transaction", func() bool {
			attempts++
			err = enter(db, fmt.Sprint("e", attempts), func(tx *gorm.DB) error { return fixture.InsertOrder(tx, strings.Repeat("x", limit)) })
			return err == nil || !strings.Contains(err.Error(), "are still locked")
		})
		fixture.AssertDecision(t, err, idempotency.Retry)
	}, testdb.MySQL)
}

var slowQuery = fixture.PerDatabase[string]{Postgres: "SELECT pg_sleep(2)::text", MySQL: "SELECT SLEEP(2)"}

// A driver closes its connection when a statement's context ends. That is no outage: it recurs in every delivery of a slow
// message, which would block its consumer forever.
func TestDecideCountsAnIgnoredInterruptionOfAStatement(t *testing.T) {
	t.Parallel()
	interruptions := map[string]func(context.Context, time.Duration) (context.Context, context.CancelFunc){
		"deadline": context.WithTimeout,
		"cancel": func(ctx context.Context, delay time.Duration) (context.Context, context.CancelFunc) {
			ctx, cancel := context.WithCancel(ctx)
			time.AfterFunc(delay, cancel)
			return ctx, cancel
		},
	}
	eachConsumer(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, interruptAfter := range interruptions {
			// On a busy machine, the context can end before or after the statement. The delivery may then succeed.
			var err error
			attempts := 0
			fixture.Eventually(t, "a statement is interrupted", func() bool {
				attempts++
				err = enter(db, fmt.Sprint(name, attempts), func(tx *gorm.DB) error {
					ctx, cancel := interruptAfter(tx.Statement.Context, 100*time.Millisecond)
					defer cancel()
					_ = tx.WithContext(ctx).Raw(slowQuery.Of(t)).Find(new([]string)).Error
					return nil
				})
				return err != nil
			})
			fixture.AssertDecision(t, err, idempotency.Retry)
		}
	}, testdb.Server)
}

func TestDecidePausesAfterAShutdownDuringAnIgnoredStatement(t *testing.T) {
	t.Parallel()
	eachConsumer(t, func(t *testing.T, enter fixture.EntryPoint) {
		ctx, shutDown := context.WithCancel(t.Context())
		defer shutDown()
		db := fixture.OpenDB(t, fixture.DBOptions{}).WithContext(ctx)
		err := enter(db, "e", func(tx *gorm.DB) error {
			time.AfterFunc(100*time.Millisecond, shutDown)
			_ = tx.Raw(slowQuery.Of(t)).Find(new([]string)).Error
			<-ctx.Done()
			return nil
		})
		fixture.AssertDecision(t, err, idempotency.Pause)
	}, testdb.Server)
}

func TestDecideCountsFailuresOfOtherServicesAndTimeouts(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{HandlerTimeout: 10 * time.Millisecond}})
		for _, failure := range []error{fixture.ErrRollback, &net.OpError{Op: "dial", Err: io.EOF}} {
			_, err := idempotency.Do(db, "s", "e", nil, fixture.MustNotRun(t), idempotency.WithBefore(func(context.Context, string) error { return failure }))
			fixture.AssertDecision(t, err, idempotency.Retry)
		}
		fixture.AssertDecision(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			<-tx.Statement.Context.Done()
			return idempotency.Permanent(tx.Statement.Context.Err())
		}), idempotency.Retry)
	})
}

func TestBatchErrorIsNotAcknowledgedBecauseOfASkippedEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		_, err := idempotency.DoBatch(db, "s", fixture.EventsOf("skipped", "panics", "fails"), placeOrdersByName)
		fixture.AssertDecision(t, err, idempotency.Retry)
	})
}

// Returning the batch's error rolls back its other events.
func TestRolledBackBatchIsNotAcknowledgedBecauseOfASkippedEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		batch := func(tx *gorm.DB) error {
			_, err := idempotency.DoBatch(tx, "s", fixture.EventsOf("a", "skipped"), placeOrdersByName)
			return err
		}
		fixture.AssertDecision(t, db.Transaction(batch), idempotency.Retry)
		fixture.AssertDecision(t, fixture.ViaDo(db, "outer", batch), idempotency.Retry)
		fixture.AssertDecision(t, batch(db), idempotency.Ack)
		fixture.AssertOrderCount(t, db, "a", 1)
	})
}

// A NUL byte in the simple protocol causes this error, and so does a pooler that loses its server.
func TestBatchIsolatesAnEventThatViolatesTheProtocol(t *testing.T) {
	t.Parallel()
	db := fixture.OpenDB(t, fixture.DBOptions{})
	results, _ := idempotency.DoBatch(db, "s", fixture.EventsOf("a", "poison", "b"), func(tx *gorm.DB, fresh []idempotency.Event) error {
		if containsEvent(fresh, idempotency.Event{ID: "poison"}) {
			return tx.Exec("DO $$ BEGIN RAISE SQLSTATE '08P01'; END $$").Error
		}
		return fixture.PlaceOrders(tx, fresh)
	})
	fixture.AssertOutcomes(t, results, "new failed new")
	fixture.AssertDecision(t, results[1].Err, idempotency.Retry)
}
