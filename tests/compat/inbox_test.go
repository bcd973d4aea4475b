package compat_test

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"testing"
	"time"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/plugin/dbresolver"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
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

	for deadline := time.Now().Add(longTimeout); ; time.Sleep(10 * time.Millisecond) {
		stats, err := in.Stats(ctx)
		requireNoError(t, err)
		if stats == (inbox.Stats{}) {
			break
		}
		if time.Now().After(deadline) {
			t.Fatalf("got %+v, want an empty inbox", stats)
		}
	}
	requireQuery(t, connect(t, dsn), "true", fmt.Sprintf("SELECT count(*) = %[1]d AND count(DISTINCT event) = %[1]d FROM orders", events))
}

// The drivers are in the modes that docs/reference/databases.md requires for transaction mode.
func TestInboxBehindPgBouncer(t *testing.T) {
	t.Parallel()
	for _, d := range []pgDriver{pgxExec, libpqBinary} {
		t.Run(d.name, func(t *testing.T) {
			t.Parallel()
			direct := inboxDSN(t)
			execute(t, connect(t, direct), createOrders)
			db := open(t, d.dialector(startBouncer(t, direct, "transaction", 2)), gorm.Config{})
			requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
			processMessages(t, db, direct)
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
		})
	}
}
