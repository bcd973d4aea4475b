// Package conformance has the promises that a database, a driver, a mode or a setting could break. TestConformance runs
// them in GORM's commonest settings, the module tests/compat in all others, and tests/stores with more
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
)

// Cell is a way of running GORM. The zero value of each field but the first two is the usual case.
type Cell struct {
	Name      string
	Dialector func(dsn string) gorm.Dialector

	// DSN makes a new database. nil: one of PostgreSQL.
	DSN func(testing.TB) string

	// State is the SQLSTATE of the driver's own error type, which has to be reachable. nil: pgx's.
	State func(error) string

	// Setup changes a new database with our table, and returns the DSN to use instead of its own.
	Setup func(t *testing.T, dsn string) string

	// Before and After register other plugins, before ours and after it.
	Before, After func(t testing.TB, db *gorm.DB, dsn string)

	Gorm    gorm.Config
	Config  idempotency.Config
	Conns   int                  // the pool's size; 0: no limit
	Options []idempotency.Option // of each delivery
	Handle  Handle               // that deliveries are made on; zero: the pool

	// Strict: any transaction may fail with SQLSTATE 40001, and its event is delivered again.
	Strict bool

	// Alone: one case at a time, because the database has one writer, or because a transaction fails with 40001 if
	// others write beside it in an index.
	Alone bool
}

// effects are the columns of that table, by GORM's name of the database.
var effects = map[string]string{
	"postgres": "id bigserial PRIMARY KEY, event text NOT NULL, ref bigint REFERENCES effects DEFERRABLE INITIALLY DEFERRED",
	"sqlite":   "id integer PRIMARY KEY, event text NOT NULL, ref bigint REFERENCES effects DEFERRABLE INITIALLY DEFERRED",
	"mysql":    "id serial PRIMARY KEY, event blob NOT NULL, ref bigint",
}

// Run runs every case. They share a database and a pool, and each has a source of its own.
func Run(t *testing.T, cell Cell) {
	t.Helper()
	if cell.State == nil {
		cell.State = PgxState
	}
	if cell.Handle.with == nil {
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
	if schema, _, qualified := strings.Cut(cell.Config.Table, "."); qualified {
		requireNil(t, pool.Exec("CREATE SCHEMA "+schema).Error)
	}
	requireNil(t, pool.AutoMigrate(&idempotency.IdempotencyKey{}))
	requireNil(t, idempotency.CheckSchema(t.Context(), pool))
	requireNil(t, pool.Exec("CREATE TABLE effects ("+effects[pool.Name()]+")").Error)
	for _, c := range cases {
		if c.in != nil && !c.in(&scene{Cell: cell, dsn: dsn, pool: pool}) {
			continue
		}
		t.Run(c.name, func(t *testing.T) {
			if !cell.Alone {
				t.Parallel()
			}
			s := &scene{T: t, Cell: cell, dsn: dsn, pool: pool, source: c.name}
			err := cell.Handle.with(pool, func(handle *gorm.DB) error {
				s.db = handle
				c.run(s)
				return nil
			})
			mustRollBack := s.ignoredTransientError && cell.Handle.Name == InScope.Name
			switch {
			case !mustRollBack:
				requireNil(t, err)
			case err == nil:
				t.Error("the handler around the case committed after ignoring a transient error")
			}
		})
	}
}

// PgxState is the SQLSTATE of pgx's error.
func PgxState(err error) string {
	var pgErr *pgconn.PgError
	if errors.As(err, &pgErr) {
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
	pool.SetMaxIdleConns(10) // rather than forking a backend for each case
	if c.Before != nil {
		c.Before(t, db, dsn)
	}
	requireNil(t, db.Use(idempotency.New(config)))
	if c.After != nil {
		c.After(t, db, dsn)
	}
	return db
}

// Handle is what an application calls Do on.
type Handle struct {
	Name   string
	Joined bool // it is in a transaction already
	with   func(pool *gorm.DB, use func(handle *gorm.DB) error) error
}

// Handles are the ways of getting one.
var Handles = []Handle{Pool, Conn, Begun, InTransaction, InNestedTransaction, InScope}

// The handles.
var (
	Pool = Handle{"pool", false, func(pool *gorm.DB, use func(*gorm.DB) error) error { return use(pool) }}
	Conn = Handle{"Connection", false, func(pool *gorm.DB, use func(*gorm.DB) error) error {
		// GORM's handle is one chain of calls: an application makes a session of it, or its conditions pile up.
		return pool.Connection(func(tx *gorm.DB) error { return use(tx.Session(&gorm.Session{})) })
	}}
	Begun = Handle{"Begin", true, func(pool *gorm.DB, use func(*gorm.DB) error) error {
		tx := pool.Begin()
		return errors.Join(tx.Error, use(tx), tx.Commit().Error)
	}}
	InTransaction = Handle{"Transaction", true, func(pool *gorm.DB, use func(*gorm.DB) error) error {
		return pool.Transaction(use)
	}}
	InNestedTransaction = Handle{"nested Transaction", true, func(pool *gorm.DB, use func(*gorm.DB) error) error {
		return pool.Transaction(func(tx *gorm.DB) error { return tx.Transaction(use) })
	}}
	InScope = Handle{"another key's handler", true, func(pool *gorm.DB, use func(*gorm.DB) error) error {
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
			t.Errorf("%d connections were not returned to the pool", used)
			return
		}
		time.Sleep(time.Millisecond)
	}
	requireNil(t, pool.PingContext(context.Background())) // the test's own context has ended
}
