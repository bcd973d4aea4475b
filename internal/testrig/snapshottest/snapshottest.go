// Package snapshottest checks that a handler reads current rows after its row lock, at REPEATABLE READ on MySQL and MariaDB.
// It may import the root package and GORM.
//
// There, a transaction's first plain read takes the snapshot for all later ones. If the library makes that read, the
// handler misses what the previous holder of its lock has committed.
package snapshottest

import (
	"database/sql"
	"errors"
	"sync/atomic"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"

	"github.com/gorm-idempotency/idempotency"
)

// Levels has the values of Config.Isolation that select REPEATABLE READ, by name.
var Levels = map[string]sql.IsolationLevel{
	"ConnectionIsolation": idempotency.ConnectionIsolation,
	"RepeatableRead":      sql.LevelRepeatableRead,
}

type ledger struct{ ID uint }

type ledgerEntry struct{ ID uint }

// Ledger is a parent row with entries, to which another process keeps adding.
type Ledger struct {
	t  *testing.T
	db *gorm.DB

	// added counts the committed entries.
	added atomic.Int64

	// reads counts the calls of Read that have finished, and staleReads those that missed an entry.
	reads      atomic.Int64
	staleReads atomic.Int64
}

// New creates the tables of a ledger. db must allow a second connection.
func New(t *testing.T, db *gorm.DB) *Ledger {
	t.Helper()
	if err := errors.Join(db.AutoMigrate(&ledger{}, &ledgerEntry{}), db.Create(&ledger{ID: 1}).Error); err != nil {
		t.Fatal(err)
	}
	return &Ledger{t: t, db: db}
}

// Lock locks the parent row.
func (*Ledger) Lock(tx *gorm.DB) error {
	return tx.Clauses(clause.Locking{Strength: "UPDATE"}).Take(&ledger{ID: 1}).Error
}

// Handle is a handler whose first statement is Lock. The previous holder of that lock commits an entry just before it.
func (l *Ledger) Handle(tx *gorm.DB) error {
	if err := l.AddEntry(); err != nil {
		return err
	}
	if err := l.Lock(tx); err != nil {
		return err
	}
	return l.Read(tx)
}

// AddEntry commits an entry on another connection.
func (l *Ledger) AddEntry() error {
	l.added.Add(1)
	return l.db.WithContext(idempotency.WithoutScope(l.t.Context())).Create(&ledgerEntry{}).Error
}

// Read records whether tx sees every entry. It fails the test if tx has no snapshot, because it would then prove nothing.
func (l *Ledger) Read(tx *gorm.DB) error {
	want := l.added.Load()
	var first, second int64
	err := errors.Join(tx.Model(&ledgerEntry{}).Count(&first).Error, l.AddEntry(), tx.Model(&ledgerEntry{}).Count(&second).Error)
	if err != nil {
		return err
	}
	if second != first {
		l.t.Error("the transaction is not at REPEATABLE READ")
	}
	if first != want {
		l.staleReads.Add(1)
	}
	l.reads.Add(1)
	return nil
}

// RequireCurrentReads fails the test unless Read has run since the last check, and has never missed an entry.
func (l *Ledger) RequireCurrentReads() {
	l.t.Helper()
	if reads := l.reads.Swap(0); reads == 0 || l.staleReads.Load() > 0 {
		l.t.Fatalf("got old rows in %d of %d reads, want at least one read and no old rows", l.staleReads.Load(), reads)
	}
}

// RequireStaleRead fails the test unless Read has missed an entry.
func (l *Ledger) RequireStaleRead() {
	l.t.Helper()
	if l.staleReads.Load() == 0 {
		l.t.Fatalf("got current rows in all %d reads, want old rows", l.reads.Load())
	}
}
