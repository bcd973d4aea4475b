package compat_test

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"
	"gorm.io/plugin/dbresolver"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// inboxDSN returns a database that has the inbox table.
func inboxDSN(t *testing.T) string {
	t.Helper()
	dsn := gormtest.DSN(t)
	pool, err := open(t, postgres.Open(dsn), gorm.Config{}).DB()
	requireNoError(t, err)
	requireNoError(t, migrations.Up(t.Context(), pool, migrations.WithInbox()))
	return dsn
}

// processMessages adds messages in every way from concurrent clients, and runs two inboxes until none is pending. The
// first attempt of each message fails after its write. It checks the orders through a connection to dsn.
func processMessages(t *testing.T, db *gorm.DB, dsn string) {
	t.Helper()
	const events = 12
	ctx, stop := context.WithCancel(t.Context())
	var workers sync.WaitGroup
	defer workers.Wait()
	defer stop()

	var in *inbox.Inbox
	for range 2 {
		worker, err := inbox.New(db, inbox.Config{Backoff: func(int) time.Duration { return 0 }, PollInterval: 20 * time.Millisecond})
		requireNoError(t, err)
		worker.Handle("s", func(tx *gorm.DB, message inbox.Message) error {
			err := tx.Create(&order{Event: string(message.Body)}).Error
			if err == nil && message.Attempt == 1 {
				return errors.New("the first attempt fails")
			}
			return err
		})
		workers.Go(func() { _ = worker.Run(ctx) })
		in = worker
	}

	var clients sync.WaitGroup
	for n := range events {
		clients.Go(func() {
			id := strconv.Itoa(n)
			add := func(db *gorm.DB) error { return in.Add(db, inbox.Message{Source: "s", ID: id, Body: []byte(id)}) }
			_, inHandler := idempotency.Do(db, "outer", id, nil, func(tx *gorm.DB) error { return add(db.WithContext(tx.Statement.Context)) })
			if err := errors.Join(inHandler, add(db), db.Transaction(add)); err != nil {
				t.Errorf("add message %s: %v", id, err)
			}
		})
	}
	clients.Wait()

	awaitEmptyInbox(t, in)
	requireQuery(t, connect(t, dsn), "true", fmt.Sprintf("SELECT count(*) = %[1]d AND count(DISTINCT event) = %[1]d FROM orders", events))
}

func awaitEmptyInbox(t *testing.T, in *inbox.Inbox) {
	t.Helper()
	for deadline := time.Now().Add(longTimeout); ; time.Sleep(10 * time.Millisecond) {
		stats, err := in.Stats(t.Context())
		requireNoError(t, err)
		if stats == (inbox.Stats{}) {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("got %+v, want an empty inbox", stats)
		}
	}
}

const backlogOfCalls = 24

// processCalls processes a backlog of external calls that return no function. Each has only one attempt.
func processCalls(t *testing.T, db *gorm.DB) {
	t.Helper()
	in, err := inbox.New(db, inbox.Config{Workers: 8, MaxAttempts: 1, Timeout: time.Hour})
	requireNoError(t, err)
	var called sync.Map
	in.HandleExternal("calls", func(_ context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
		if _, repeated := called.LoadOrStore(m.ID, true); repeated || string(m.Body) != "\x00\xff"+m.ID {
			t.Errorf("message %q has the body %q, or is repeated", m.ID, m.Body)
		}
		return nil, nil
	})
	for n := range backlogOfCalls {
		id := fmt.Sprint(`größe '\" `, n)
		requireNoError(t, in.Add(db, inbox.Message{Source: "calls", ID: id, Body: []byte("\x00\xff" + id)}))
	}
	ctx, stop := context.WithCancel(t.Context())
	var worker sync.WaitGroup
	defer worker.Wait()
	defer stop()
	worker.Go(func() { _ = in.Run(ctx) })
	awaitEmptyInbox(t, in)
}

// requireSharedStatements makes the table reject a single claim, so that the test fails if nothing is shared.
func requireSharedStatements(t *testing.T, db *gorm.DB, dsn string) {
	t.Helper()
	direct := connect(t, dsn)
	execute(t, direct, "ALTER TABLE idempotency_keys ADD CHECK (current_query() ~ 'json_to_recordset') NOT VALID")
	processCalls(t, db.Session(&gorm.Session{Logger: rejectGroupWarnings{Interface: db.Logger, t: t}}))
	requireQuery(t, direct, strconv.Itoa(backlogOfCalls), "SELECT count(*) FROM idempotency_keys WHERE event_id LIKE 'größe%'")
}

type rejectGroupWarnings struct {
	logger.Interface

	t *testing.T
}

func (l rejectGroupWarnings) Warn(_ context.Context, message string, args ...any) {
	if strings.Contains(message, "workers share") {
		l.t.Errorf(message, args...)
	}
}

func TestInboxSharesStatementsOnEveryDriver(t *testing.T) {
	t.Parallel()
	for _, d := range drivers {
		t.Run(d.name, func(t *testing.T) {
			t.Parallel()
			dsn := inboxDSN(t)
			db := open(t, d.dialector(dsn), gorm.Config{})
			requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
			requireSharedStatements(t, db, dsn)
		})
	}
}

// lib/pq reports a lost reply as driver.ErrBadConn, after which a pool repeats the statement.
func TestLostSharedReservationCostsNoAttemptOnLibpq(t *testing.T) {
	t.Parallel()
	dsn := inboxDSN(t)
	config, err := pgconn.ParseConfig(dsn)
	requireNoError(t, err)
	proxy, err := faultproxy.Start(pgconn.NetworkAddress(config.Host, config.Port))
	requireNoError(t, err)
	t.Cleanup(func() { _ = proxy.Close() })
	var wasCut atomic.Bool
	proxy.Follow(func(query string) faultproxy.Fault {
		if strings.Contains(query, "attempts + 1") && !wasCut.Swap(true) {
			return faultproxy.CutAfter
		}
		return faultproxy.None
	})
	proxied := fmt.Sprintf("postgres://%s@127.0.0.1:%d/%s?sslmode=disable", url.UserPassword(config.User, config.Password), proxy.Port(), config.Database)
	db := open(t, libpqBinary.dialector(proxied), gorm.Config{})
	requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
	processCalls(t, db)
	if !wasCut.Load() {
		t.Error("no reply was lost")
	}
}

// The drivers are in the modes that work in transaction mode.
func TestInboxBehindPgBouncer(t *testing.T) {
	t.Parallel()
	for _, d := range []pgDriver{pgxCacheDescribe, pgxExec, libpqBinary} {
		t.Run(d.name, func(t *testing.T) {
			t.Parallel()
			direct := inboxDSN(t)
			execute(t, connect(t, direct), createOrders)
			db := open(t, d.dialector(startBouncer(t, direct, "transaction", 2)), gorm.Config{})
			requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
			processMessages(t, db, direct)
			requireSharedStatements(t, db, direct)
		})
	}
}

// The replica lacks the inbox table, so a statement on it would fail.
func TestInboxWithResolver(t *testing.T) {
	t.Parallel()
	replica := gormtest.DSN(t)
	for _, prepared := range []bool{false, true} {
		t.Run(fmt.Sprintf("PrepareStmt %t", prepared), func(t *testing.T) {
			t.Parallel()
			dsn := inboxDSN(t)
			db := openWithOrders(t, dsn, gorm.Config{PrepareStmt: prepared})
			requireNoError(t, db.Use(dbresolver.Register(dbresolver.Config{Replicas: []gorm.Dialector{postgres.Open(replica)}})))
			processMessages(t, db, dsn)
			requireSharedStatements(t, db, dsn)
		})
	}
}

// Without binary_parameters, lib/pq sends a statement and its arguments in separate round trips, which can reach different
// server connections. Many statements then fail, but the deletion of a duplicate must not remove a new message.
func TestInboxLosesNothingWhenPgBouncerMixesUpStatements(t *testing.T) {
	t.Parallel()
	const events = 300
	direct := inboxDSN(t)
	addNewMessagesAndDuplicates(t, openWithOrders(t, direct, gorm.Config{}), events)

	pooled := startBouncer(t, direct, "transaction", 4, "server_round_robin = 0") // In a round robin, no statement would succeed.
	mixUps := &mixUpDetector{Interface: logger.Discard}
	db := open(t, libpqText.dialector(pooled), gorm.Config{Logger: mixUps})
	requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
	in, err := inbox.New(db, inbox.Config{MaxAttempts: 1000, PollInterval: time.Millisecond, Backoff: func(int) time.Duration { return 0 }})
	requireNoError(t, err)
	in.Handle("s", func(tx *gorm.DB, m inbox.Message) error { return tx.Create(&order{Event: m.ID}).Error })
	ctx, stop := context.WithCancel(t.Context())
	var worker sync.WaitGroup
	defer worker.Wait()
	defer stop()
	worker.Go(func() { _ = in.Run(ctx) })

	admin := connect(t, direct)
	deadline := time.Now().Add(5 * longTimeout)
	for query(t, admin, "SELECT count(*) FROM idempotency_keys_inbox") != "0" {
		if time.Now().After(deadline) {
			t.Fatal("the inbox is not empty")
		}
		time.Sleep(100 * time.Millisecond)
		// A failed statement can leave its message reserved.
		execute(t, admin, "UPDATE idempotency_keys_inbox SET run_at = now() WHERE run_at > now()")
	}
	requireQuery(t, admin, strconv.Itoa(2*events), "SELECT count(DISTINCT event) FROM orders")
	requireQuery(t, admin, strconv.Itoa(2*events), "SELECT count(*) FROM orders")
	if !mixUps.detected.Load() {
		t.Error("PgBouncer mixed up no statements")
	}
}

func addNewMessagesAndDuplicates(t *testing.T, db *gorm.DB, count int) {
	t.Helper()
	in, err := inbox.New(db, inbox.Config{})
	requireNoError(t, err)
	body := []byte(strings.Repeat("x", 70_000)) // A large payload is read separately from its reservation.
	for n := range count {
		duplicate := fmt.Sprint("duplicate-", n)
		_, err := idempotency.Do(db, "s", duplicate, body, placeOrder(duplicate))
		requireNoError(t, err)
		requireNoError(t, in.Add(db, inbox.Message{Source: "s", ID: duplicate, Body: body}))
		requireNoError(t, in.Add(db, inbox.Message{Source: "s", ID: fmt.Sprint("new-", n), Body: body}))
	}
}

// mixUpDetector looks for the server's complaint about the arguments of a statement.
type mixUpDetector struct {
	logger.Interface

	detected atomic.Bool
}

func (d *mixUpDetector) Warn(_ context.Context, message string, args ...any) {
	if text := fmt.Sprintf(message, args...); strings.Contains(text, "08P01") || strings.Contains(text, "26000") {
		d.detected.Store(true)
	}
}
