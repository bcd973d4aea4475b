package inbox_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// These tests cover every kind of write on PostgreSQL, including those that do not involve the inbox.

var postgresDrivers = map[string]func(dsn string) gorm.Dialector{"pgx": postgres.Open, "pipelined": pipeline.Open}

// writers has the ways in which the library writes. Each needs prepareWrite, with the same source.
var writers = map[string]func(a *app, source string) error{
	"Do": func(a *app, source string) error { return processEvent(a.db, source, "new") },
	"PrepareStmt": func(a *app, source string) error {
		return processEvent(a.db.Session(&gorm.Session{PrepareStmt: true}), source, "new")
	},
	"WithBefore": func(a *app, source string) error {
		return processEvent(a.db, source, "new", idempotency.WithBefore(func(context.Context, string) error { return nil }))
	},
	"DoBatch": func(a *app, source string) error {
		events := []idempotency.Event{{ID: "new"}, {ID: "newer"}}
		_, err := idempotency.DoBatch(a.db, source, events, func(*gorm.DB, []idempotency.Event) error { return nil })
		return err
	},
	"Forget":  func(a *app, source string) error { return idempotency.Forget(a.t.Context(), a.db, source, "old") },
	"Add":     func(a *app, source string) error { return a.Add(a.db, inbox.Message{Source: source, ID: "new"}) },
	"RunOnce": func(a *app, _ string) error { return a.RunOnce(a.t.Context()) },
}

func TestReadOnlyConnectionLeavesThePool(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for driverName, dialector := range postgresDrivers {
		for name, write := range writers {
			t.Run(driverName+"/"+name, func(t *testing.T) {
				t.Parallel()
				a := newApp(t, setup{dialector: dialector})
				a.prepareWrite(jobs)
				a.exec("SET default_transaction_read_only = on")

				requireReadOnly(t, write(a, jobs))
				requireNoError(t, write(a, jobs))
			})
		}
	}
}

// A sweep only logs the error of its first write, so its next one already has a new connection.
func TestSweepLeavesAReadOnlyConnection(t *testing.T) {
	t.Parallel()
	a := newApp(t, setup{})
	a.prepareWrite(jobs)
	a.exec("UPDATE idempotency_keys SET expires_at = claimed_at - interval '1 day'")
	sweeper, err := idempotency.NewSweeper(a.db, idempotency.SweeperConfig{})
	requireNoError(t, err)
	a.exec("SET default_transaction_read_only = on")

	report, err := sweeper.Sweep(t.Context())
	requireNoError(t, err)
	requireEqual(t, "deleted keys", report.Deleted, 1)
	a.requireLogged("cannot sweep the failures table", 1)
}

func TestApplicationKeepsItsReadOnlyConnection(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	type customPool struct{ *sql.Conn }
	for kind, wrap := range map[string]func(*sql.Conn) gorm.ConnPool{
		"plain":   func(conn *sql.Conn) gorm.ConnPool { return conn },
		"wrapped": func(conn *sql.Conn) gorm.ConnPool { return &customPool{Conn: conn} },
	} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			a := newApp(t, setup{})
			conn, err := a.limitToOneConnection().Conn(t.Context())
			requireNoError(t, err)
			defer conn.Close()
			a.db = a.db.WithContext(t.Context())
			a.db.ConnPool = wrap(conn)
			a.db.Statement.ConnPool = a.db.ConnPool
			a.exec("SET default_transaction_read_only = on")

			for _, name := range []string{"Do", "DoBatch", "Forget", "Add"} {
				requireReadOnly(t, writers[name](a, jobs))
				requireNoError(t, conn.PingContext(t.Context()))
			}
		})
	}
}

func TestReadOnlyTransactionKeepsItsConnection(t *testing.T) {
	t.Parallel()
	a := newApp(t, setup{})
	a.limitToOneConnection()
	a.exec("CREATE TEMPORARY TABLE of_session ()")
	for _, name := range []string{"Do", "DoBatch", "Forget", "Add"} {
		err := a.db.Transaction(func(tx *gorm.DB) error {
			return writers[name](&app{Inbox: a.Inbox, t: t, db: tx}, jobs)
		}, &sql.TxOptions{ReadOnly: true})
		requireReadOnly(t, err)
		a.exec("SELECT FROM of_session")
	}
}

func TestOtherErrorsKeepTheConnection(t *testing.T) {
	t.Parallel()
	a := newApp(t, setup{})
	a.limitToOneConnection()
	a.exec("CREATE TEMPORARY TABLE of_session ()")
	a.exec("DROP TABLE idempotency_keys, idempotency_keys_inbox")
	for _, name := range []string{"Do", "DoBatch", "Forget", "Add"} {
		requireError(t, writers[name](a, jobs), idempotency.ErrSchema)
		a.exec("SELECT FROM of_session")
	}
}

// database/sql moves a statement off a broken connection, but not off one that is reserved.
func TestAddSkipsABrokenConnection(t *testing.T) {
	t.Parallel()
	var breakNext atomic.Bool
	breakConn := stdlib.OptionResetSession(func(ctx context.Context, conn *pgx.Conn) error {
		if breakNext.Swap(false) {
			return conn.Close(ctx)
		}
		return nil
	})
	a := newApp(t, setup{dialector: func(dsn string) gorm.Dialector {
		config, err := pgx.ParseConfig(dsn)
		requireNoError(t, err)
		return postgres.New(postgres.Config{Conn: stdlib.OpenDB(*config, breakConn)})
	}})
	a.limitToOneConnection()

	breakNext.Store(true)
	a.add("new")
	a.requireCounts(1, 0)
}

// prepareWrite gives the app a single connection, a processed event and a pending message.
func (a *app) prepareWrite(source string) {
	a.t.Helper()
	a.limitToOneConnection()
	a.Handle(source, storeMessage)
	requireNoError(a.t, processEvent(a.db, source, "old"))
	requireNoError(a.t, a.Add(a.db, inbox.Message{Source: source, ID: "pending"}))
}

func (a *app) limitToOneConnection() *sql.DB {
	a.t.Helper()
	pool, err := a.db.DB()
	requireNoError(a.t, err)
	pool.SetMaxOpenConns(1)
	return pool
}

func processEvent(db *gorm.DB, source, id string, opts ...idempotency.Option) error {
	_, err := idempotency.Do(db, source, id, nil, func(tx *gorm.DB) error { return createOrder(tx, id) }, opts...)
	return err
}

func requireReadOnly(t *testing.T, err error) {
	t.Helper()
	var serverErr *pgconn.PgError
	isReadOnly := errors.As(err, &serverErr) && serverErr.Code == "25006"
	if !isReadOnly || errors.Is(err, driver.ErrBadConn) {
		t.Fatalf("got error %v, want only SQLSTATE 25006", err)
	}
}
