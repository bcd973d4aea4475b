//go:build exhaustive

package docs

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"testing"
	"time"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
)

// openDB opens a PostgreSQL database and registers the plugin.
func openDB(t *testing.T, dsn string) *gorm.DB {
	t.Helper()
	return openDBWith(t, dsn, idempotency.Config{})
}

func openDBWith(t *testing.T, dsn string, config idempotency.Config) *gorm.DB {
	t.Helper()
	db, err := gorm.Open(postgres.Open(dsn), &gorm.Config{Logger: logger.Discard})
	requireNoError(t, err)
	pool, err := db.DB()
	requireNoError(t, err)
	t.Cleanup(func() { _ = pool.Close() })
	requireNoError(t, db.Use(idempotency.New(config)))
	return db
}

// openDBAs is like openDB, but runs every statement as the given role.
func openDBAs(t *testing.T, dsn, role string) *gorm.DB {
	t.Helper()
	db := openDB(t, dsn)
	pool, err := db.DB()
	requireNoError(t, err)
	pool.SetMaxOpenConns(1) // SET ROLE applies to one connection.
	mustExec(t, db, "SET ROLE "+role)
	return db
}

// newRole creates a role without privileges, and drops it when the test ends.
func newRole(t *testing.T, db *gorm.DB) string {
	t.Helper()
	role := fmt.Sprintf("role_%d", rand.Uint64()) // All databases of a server share its roles.
	mustExec(t, db, "CREATE ROLE "+role)
	t.Cleanup(func() { mustExec(t, db.WithContext(context.Background()), "DROP OWNED BY "+role+"; DROP ROLE "+role) })
	return role
}

func mustExec(t *testing.T, db *gorm.DB, statement string) {
	t.Helper()
	if err := db.Exec(statement).Error; err != nil {
		t.Fatalf("%s: %v", statement, err)
	}
}

// placeOrder returns a handler that inserts one order and responds with it.
func placeOrder(event string) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		if err := tx.Exec("INSERT INTO orders (event) VALUES (?)", event).Error; err != nil {
			return err
		}
		return idempotency.Respond(tx, http.StatusCreated, map[string]string{"order": event})
	}
}

// waitForListener waits until the address accepts TCP connections.
func waitForListener(t *testing.T, address string) {
	t.Helper()
	deadline := time.Now().Add(20 * time.Second)
	for {
		conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", address)
		if err == nil {
			requireNoError(t, conn.Close())
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("nothing listens on %s: %v", address, err)
		}
		time.Sleep(2 * time.Millisecond)
	}
}
