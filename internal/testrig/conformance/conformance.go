// Package conformance tests the guarantees that a database, driver, mode or setting could break. It may import only the
// library's public packages, GORM and pgx.
//
// TestConformance runs it with GORM's most common settings, tests/compat with all others, and tests/stores with more
// drivers and settings for MySQL and SQLite.
package conformance

import (
	"context"
	"crypto/rand"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// Cell is one configuration in the test matrix. Name and Dialector are required; the zero value of every other field
// selects the usual case.
type Cell struct {
	Name      string
	Dialector func(dsn string) gorm.Dialector

	// DSN creates a new database. The default is a PostgreSQL database.
	DSN func(testing.TB) string

	// State extracts the SQLSTATE from the driver's own error type, which must be reachable with errors.As. The default
	// is [PgxState].
	State func(error) string

	// Setup modifies the new, migrated database, and returns the DSN to use for it.
	Setup func(t *testing.T, dsn string) string

	// Before and After register other plugins, before and after the idempotency plugin.
	Before, After func(t testing.TB, db *gorm.DB, dsn string)

	Gorm   gorm.Config
	Config idempotency.Config

	// Conns is the maximum size of the pool. Zero means unlimited.
	Conns int

	// Options are passed to each delivery.
	Options []idempotency.Option

	// Handle is the handle that deliveries use. The default is [Pool].
	Handle Handle

	// Strict means that any transaction may fail with SQLSTATE 40001, in which case the delivery is retried.
	Strict bool

	// Sequential runs the cases sequentially. It is needed if the database allows only one writer, or if concurrent writes
	// to neighboring index entries cause SQLSTATE 40001.
	Sequential bool
}

// effectColumns holds the column definitions of the effects table, by GORM dialect name.
var effectColumns = map[string]string{
	"postgres": "id bigserial PRIMARY KEY, event text NOT NULL, ref bigint REFERENCES effects DEFERRABLE INITIALLY DEFERRED",
	"sqlite":   "id integer PRIMARY KEY, event text NOT NULL, ref bigint REFERENCES effects DEFERRABLE INITIALLY DEFERRED",
	"mysql":    "id serial PRIMARY KEY, event blob NOT NULL, ref bigint",
}

// Run runs every case. The cases share a database and a pool, and each uses its own source.
func Run(t *testing.T, cell Cell) {
	t.Helper()
	if cell.State == nil {
		cell.State = PgxState
	}
	if cell.Handle.run == nil {
		cell.Handle = Pool
	}
	if cell.DSN == nil {
		cell.DSN = gormtest.DSN
	}
	dsn := cell.DSN(t)
	if cell.Setup != nil {
		dsn = cell.Setup(t, dsn)
	}
	pool := cell.open(t, dsn, cell.Config)
	t.Cleanup(func() { requireIdle(t, pool) })
	if schema, _, ok := strings.Cut(cell.Config.Table, "."); ok {
		requireNil(t, pool.Exec("CREATE SCHEMA "+schema).Error)
	}
	requireNil(t, pool.AutoMigrate(&idempotency.IdempotencyKey{}))
	requireNil(t, idempotency.CheckSchema(t.Context(), pool))
	sqlDB, err := pool.DB()
	requireNil(t, err)
	requireNil(t, migrations.Up(t.Context(), sqlDB, migrations.WithTable(cell.Config.Table), migrations.WithInbox()))
	requireNil(t, pool.Exec("CREATE TABLE effects ("+effectColumns[pool.Name()]+")").Error)
	for _, c := range cases {
		if c.applies != nil && !c.applies(&fixture{Cell: cell, dsn: dsn, pool: pool}) {
			continue
		}
		t.Run(c.name, func(t *testing.T) {
			if !cell.Sequential {
				t.Parallel()
			}
			s := &fixture{T: t, Cell: cell, dsn: dsn, pool: pool, source: c.name}
			err := cell.Handle.run(pool, func(handle *gorm.DB) error {
				s.db = handle
				c.run(s)
				return nil
			})
			mustRollBack := s.ignoredTransientError && cell.Handle.Name == InScope.Name
			switch {
			case !mustRollBack:
				requireNil(t, err)
			case err == nil:
				t.Error("the parent handler committed after ignoring a transient error, want a rollback")
			}
		})
	}
}

// PgxState returns the SQLSTATE of a pgx error, or "" for any other error.
func PgxState(err error) string {
	if pgErr, ok := errors.AsType[*pgconn.PgError](err); ok {
		return pgErr.Code
	}
	return ""
}

func (c Cell) open(t testing.TB, dsn string, config idempotency.Config) *gorm.DB {
	t.Helper()
	settings := c.Gorm
	settings.Logger = logger.Discard
	db, err := gorm.Open(c.Dialector(dsn), &settings)
	requireNil(t, err)
	pool, err := db.DB()
	requireNil(t, err)
	t.Cleanup(func() { requireNil(t, pool.Close()) })
	pool.SetMaxOpenConns(c.Conns)
	pool.SetMaxIdleConns(10) // Avoid forking a backend for each case.
	if c.Before != nil {
		c.Before(t, db, dsn)
	}
	requireNil(t, db.Use(idempotency.New(config)))
	if c.After != nil {
		c.After(t, db, dsn)
	}
	return db
}

// Handle is a way to obtain the *gorm.DB that an application passes to Do.
type Handle struct {
	Name string

	// Joined reports whether the handle is already in a transaction.
	Joined bool

	// run derives the handle from pool and passes it to use.
	run func(pool *gorm.DB, use func(handle *gorm.DB) error) error
}

// Handles lists every kind of handle.
var Handles = []Handle{Pool, Conn, Begun, InTransaction, InNestedTransaction, InScope}

// The kinds of handle.
var (
	Pool = Handle{Name: "pool", run: func(pool *gorm.DB, use func(*gorm.DB) error) error { return use(pool) }}
	Conn = Handle{Name: "Connection", run: func(pool *gorm.DB, use func(*gorm.DB) error) error {
		// Without a new session, conditions would accumulate on the handle that Connection provides.
		return pool.Connection(func(tx *gorm.DB) error { return use(tx.Session(&gorm.Session{})) })
	}}
	Begun = Handle{Name: "Begin", Joined: true, run: func(pool *gorm.DB, use func(*gorm.DB) error) error {
		tx := pool.Begin()
		return errors.Join(tx.Error, use(tx), tx.Commit().Error)
	}}
	InTransaction = Handle{Name: "Transaction", Joined: true, run: func(pool *gorm.DB, use func(*gorm.DB) error) error {
		return pool.Transaction(use)
	}}
	InNestedTransaction = Handle{Name: "nested Transaction", Joined: true, run: func(pool *gorm.DB, use func(*gorm.DB) error) error {
		return pool.Transaction(func(tx *gorm.DB) error { return tx.Transaction(use) })
	}}
	InScope = Handle{Name: "another key's handler", Joined: true, run: func(pool *gorm.DB, use func(*gorm.DB) error) error {
		_, err := idempotency.Do(pool, "around", rand.Text(), nil, use)
		return err
	}}
)

func requireNil(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Error(err)
	}
}

// requireIdle fails unless all connections return to the pool. It polls, because database/sql rolls back a cancelled
// transaction in the background, and the failure log may still be writing.
func requireIdle(t *testing.T, db *gorm.DB) {
	t.Helper()
	pool, err := db.DB()
	requireNil(t, err)
	deadline := time.Now().Add(20 * time.Second)
	for used := pool.Stats().InUse; used > 0; used = pool.Stats().InUse {
		if time.Now().After(deadline) {
			t.Errorf("got %d connections in use, want 0", used)
			return
		}
		time.Sleep(time.Millisecond)
	}
	requireNil(t, pool.PingContext(context.Background())) // The test's context is already cancelled.
}
