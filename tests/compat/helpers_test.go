package compat_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"testing"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
)

// longTimeout is longer than any wait in these tests.
const longTimeout = time.Minute

// order is the row that handlers write. It has no unique constraint, so only the library prevents duplicates.
type order struct {
	ID    uint `gorm:"primaryKey"`
	Event string
}

const createOrders = "CREATE TABLE IF NOT EXISTS orders (id bigserial PRIMARY KEY, event text NOT NULL)"

func placeOrder(event string) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		return errors.Join(tx.Create(&order{Event: event}).Error, idempotency.Respond(tx, 201, event))
	}
}

func mustNotRun(t testing.TB) func(*gorm.DB) error {
	return func(*gorm.DB) error {
		t.Error("the handler ran")
		return nil
	}
}

// connect opens a pool that bypasses GORM.
func connect(t testing.TB, dsn string) *sql.DB {
	t.Helper()
	db, err := sql.Open("pgx", dsn)
	requireNoError(t, err)
	t.Cleanup(func() { requireNoError(t, db.Close()) })
	return db
}

// open opens a GORM handle without the plugin.
func open(t testing.TB, dialector gorm.Dialector, config gorm.Config) *gorm.DB {
	t.Helper()
	if config.Logger == nil {
		config.Logger = logger.Discard
	}
	db, err := gorm.Open(dialector, &config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		pool, err := db.DB()
		requireNoError(t, err)
		requireNoError(t, pool.Close())
	})
	return db
}

// openWithOrders opens a GORM handle with the plugin, and creates the orders table.
func openWithOrders(t testing.TB, dsn string, config gorm.Config) *gorm.DB {
	t.Helper()
	db := open(t, postgres.Open(dsn), config)
	requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
	requireNoError(t, db.Exec(createOrders).Error)
	return db
}

func execute(t testing.TB, db *sql.DB, statements ...string) {
	t.Helper()
	for _, statement := range statements {
		if _, err := db.ExecContext(context.Background(), statement); err != nil {
			t.Fatalf("%s: %v", statement, err)
		}
	}
}

// query returns the first column of a query's only row, as text.
func query(t testing.TB, db *sql.DB, statement string, args ...any) string {
	t.Helper()
	var value any
	if err := db.QueryRowContext(context.Background(), statement, args...).Scan(&value); err != nil {
		t.Fatalf("%s: %v", statement, err)
	}
	return fmt.Sprint(value)
}

func requireQuery(t testing.TB, db *sql.DB, want, statement string, args ...any) {
	t.Helper()
	if got := query(t, db, statement, args...); got != want {
		t.Errorf("%s: got %s, want %s", statement, got, want)
	}
}

func requireNoError(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// requireNoVerdict checks that err is not nil, and that it does not report the state of the key.
func requireNoVerdict(t testing.TB, err error) {
	t.Helper()
	if err == nil {
		t.Fatal("got nil, want an error")
	}
	for _, verdict := range []error{idempotency.ErrInFlight, idempotency.ErrDigestMismatch, idempotency.ErrOutcomeUnknown} {
		if errors.Is(err, verdict) {
			t.Errorf("got %v, want an error that does not match %q", err, verdict)
		}
	}
}
