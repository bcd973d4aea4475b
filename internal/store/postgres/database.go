// Package postgres holds everything the library says to PostgreSQL: each statement once, the table's name rendered into
// it, and what the server's SQLSTATEs mean.
package postgres

import (
	"context"
	"database/sql"
	"sync/atomic"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/schema"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Store is PostgreSQL, with a table of keys in it.
type Store struct {
	Dialect

	table store.Table
	sql   Statements
	locks Locks

	warnedUnmigrated atomic.Bool
}

// New is the database with this table.
func New(table store.Table) *Store { return &Store{table: table, sql: Render(table)} }

// Own begins the transactions of a standalone call.
func (d *Store) Own(c store.Call) store.Beginner {
	t := &Pipelined{Standalone{Keys: d.keys(c), Pool: c.Conn, Options: sql.TxOptions{Isolation: c.Level}, Limit: c.Limit}}
	if c.Pipelined {
		return t
	}
	return &t.Standalone
}

// Part begins a part of a transaction that other code has begun.
func (d *Store) Part(c store.Call) store.Beginner {
	return &Joined{Keys: d.keys(c), Around: c.Conn, Open: c.Open}
}

func (d *Store) keys(c store.Call) Keys {
	return Keys{
		Executor:         Executor{store.Executor{Logger: c.Logger}},
		Table:            &d.sql,
		Locks:            &d.locks,
		Asks:             c.Asks,
		Retention:        c.Retention,
		warnedUnmigrated: &d.warnedUnmigrated,
	}
}

// Begin begins a transaction for the library's own statements.
func (*Store) Begin(ctx context.Context, conn gorm.ConnPool, options *sql.TxOptions) (gorm.ConnPool, error) {
	return gormconn.BeginTx(ctx, conn, options)
}

// Commit ends it.
func (d *Store) Commit(tx gorm.ConnPool) error { return d.CommitError(gormconn.Commit(tx)) }

// Lookup is the row of a key, or nil.
func (d *Store) Lookup(ctx context.Context, e store.Executor, key store.Key) (found *store.Record, err error) {
	statements, source, eventID := d.sql.For(key.Source, key.EventID)
	err = Executor{e}.Query(ctx, "look up key", func(rows *sql.Rows) error {
		found = &store.Record{}
		var completed, expires *Time
		err := rows.Scan((*Bytes)(&found.Digest), &found.Status, (*Bytes)(&found.Header), &found.Body, (*Bytes)(&found.Body),
			(*Time)(&found.ClaimedAt), &completed, &expires)
		found.CompletedAt, found.ExpiresAt = (*time.Time)(completed), (*time.Time)(expires)
		return err
	}, statements.Key, source, eventID)
	return found, err
}

// Forget deletes a key, and reports whether it was there.
func (d *Store) Forget(ctx context.Context, e store.Executor, key store.Key) (found bool, err error) {
	statements, source, eventID := d.sql.For(key.Source, key.EventID)
	deleted, err := Executor{e}.Exec(ctx, "forget key", statements.Forget, source, eventID, LockNumber(key.Source, key.EventID))
	return deleted > 0, err
}

// CheckSchema says what is wrong with the table.
func (d *Store) CheckSchema(ctx context.Context, e store.Executor) error {
	return CheckSchema(ctx, e.Conn, d.table)
}

// Adopt leaves the types as the model has them.
func (*Store) Adopt(*gorm.DB, *schema.Schema) {}

// Sweep sweeps the table.
func (d *Store) Sweep(retention store.RetentionPolicy, together store.TxRunner) store.Sweep {
	return &Sweep{Table: d.table, Retention: retention, RunInTx: together}
}
