// Package mocked tells which connections belong to go-sqlmock. A mock rejects statements that the test does not
// expect, so the library does without those that no test could foresee: sweeps and writes of failures, which run in
// the background, lock reservations, the isolation level, the settings of Citus and of a store, and the checks of a
// connection or a transaction.
//
// A call asks [Is] once, to choose between a plugin's two stores for its database. All other code asks that store, or its traits.
//
// The package may import GORM, store and weakmap. It does not import go-sqlmock, which applications must not link.
package mocked

import (
	"database/sql"
	"database/sql/driver"
	"reflect"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/weakmap"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Is reports whether a pool or a *sql.Conn belongs to a mock. It does no I/O.
func Is(conn store.Querier) bool {
	switch conn := conn.(type) {
	case *sql.DB:
		return isMockDriver(driverOf(conn))
	case gorm.GetDBConnector:
		pool, err := conn.GetDBConn()
		return err == nil && Is(pool)
	case *sql.Conn:
		return isMockConn(conn)
	default:
		return Is(embeddedPool(conn))
	}
}

// knownConns caches isMockConn, because Raw waits for the connection's running statement, and has no context.
var knownConns weakmap.Map[bool]

func isMockConn(conn *sql.Conn) bool {
	isMock, isKnown := knownConns.Load(conn)
	if !isKnown {
		_ = conn.Raw(func(driverConn any) error { // The statement that follows reports a closed connection.
			_, isMock = driverConn.(interface{ ExpectationsWereMet() error })
			return nil
		})
		knownConns.Swap(conn, isMock)
	}
	return isMock
}

// embeddedPool returns the *sql.DB that a custom pool embeds. It may be nil, so its promoted methods cannot be called.
func embeddedPool(conn store.Querier) *sql.DB {
	wrapper := reflect.Indirect(reflect.ValueOf(conn))
	if wrapper.Kind() != reflect.Struct {
		return nil
	}
	for i := range wrapper.NumField() {
		if field := wrapper.Type().Field(i); field.Anonymous && field.Type == reflect.TypeFor[*sql.DB]() {
			return wrapper.Field(i).Interface().(*sql.DB)
		}
	}
	return nil
}

// driverOf returns the driver of a pool, or nil if the pool is nil or was never opened, as in tests that use DryRun.
func driverOf(pool *sql.DB) driver.Driver {
	if pool == nil {
		return nil
	}
	defer func() { _ = recover() }() // Only this panic reveals a zero sql.DB.
	return pool.Driver()
}

// isMockDriver reports whether go-sqlmock declares the type of a driver. It does not export that type.
func isMockDriver(d driver.Driver) bool {
	concrete := reflect.Indirect(reflect.ValueOf(d))
	return concrete.IsValid() && strings.Contains(concrete.Type().PkgPath(), "/DATA-DOG/go-sqlmock")
}

// ClaimID is what gormtest makes a mock return for a claim on PostgreSQL: the encoded time 2000-01-01 00:00 UTC.
const ClaimID = "0000000000000000"

// IsClaim reports whether gormtest supplied a claim's ID. Unlike [Is], it also recognizes a mock behind a wrapping driver.
func IsClaim(id any) bool { return observer != nil && id == ClaimID }

// observer is nil in a program that does not import gormtest.
var observer func(db *gorm.DB, keys store.Store)

// Observe sets the function that [Register] calls for a mock. It may be called only during package initialization.
func Observe(fn func(db *gorm.DB, keys store.Store)) { observer = fn }

// Register is called for each handle that a plugin is registered on, with the plugin's store for it. It reports a mock to
// gormtest, which cannot otherwise learn the dialect of a mock.
func Register(db *gorm.DB, keys store.Store) {
	if keys.IsMock() && observer != nil {
		observer(db, keys)
	}
}
