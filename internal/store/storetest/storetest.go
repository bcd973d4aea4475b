// Package storetest is the contract test suite for [store.Store]. The comments on the interfaces of package store are
// the contract, and [Run] checks them against a real database.
//
// The suite never asks which database it is on. Where stores may differ, it uses what the store reports or what its
// [Capabilities] declare, and asserts the behaviour on both sides. To add a store, add its [Config] to
// storetest_test.go.
//
// The package may import GORM, package store, the packages under internal/sqlconn, package sharedtx for savepoints and
// the root package for its model, but no store and no driver.
package storetest

import (
	"context"
	"database/sql"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Config describes a store and its database. All fields are required.
type Config struct {
	// NewStore returns the store under test, for a table that may not exist.
	NewStore func(table store.Table) store.Store

	// NewDatabase creates a migrated database that only the calling test uses. Its key table is store.DefaultTable.
	NewDatabase func(t *testing.T) gorm.Dialector

	// CreateInbox adds the inbox table to such a database.
	CreateInbox func(ctx context.Context, pool *sql.DB) error

	// TimeValue converts a time to the argument that stores it in a column of the key table.
	TimeValue func(time.Time) any

	Statements   Statements
	Capabilities Capabilities
}

// Statements are the statements for which the suite has no portable SQL.
type Statements struct {
	// ShortLockWait makes the connection's waits for row, table and database locks time out quickly.
	ShortLockWait string

	// LockTable blocks all writes to the key table until UnlockTable runs on the same connection.
	LockTable   string
	UnlockTable string

	// Interrupted is a valid statement that the server stops, for example by cancelling it.
	Interrupted string

	// Analyze updates the statistics of the key table.
	Analyze string
}

// Capabilities declare the differences between stores that a store does not report itself. The suite fails if a store
// lacks a declared capability, and if it has an undeclared one.
type Capabilities struct {
	// PeekSeesHolderAt lists the isolation levels at which Tx.Peek reports store.Locked instead of store.Free. The
	// suite uses sql.LevelReadCommitted and sql.LevelDefault.
	PeekSeesHolderAt []sql.IsolationLevel

	// SweepCanInterruptClaim means that a sweep can delete a row between a claim's failed INSERT and its lookup.
	// Otherwise the INSERT locks the row, or the lookup comes first.
	SweepCanInterruptClaim bool

	// ChecksKeyWithoutResponse means that Tx.Commit fails for a deleted key even if there is no response to store.
	ChecksKeyWithoutResponse bool

	// RollsBackReads means that a write in a store.ReadOnly transaction has no effect. Otherwise it commits immediately.
	RollsBackReads bool

	// ReportsTxIsolation means that Dialect.IsolationQuery returns the level that a transaction was begun with.
	// Otherwise it returns the level of the session.
	ReportsTxIsolation bool

	// ConcurrentSweeps means that two sweeps can delete concurrently. Otherwise the second one reports Busy.
	ConcurrentSweeps bool
}

// Run runs the suite as parallel subtests of t. Each test has a database of its own.
func Run(t *testing.T, config Config) {
	t.Helper()
	runGroup(t, config, "Tx", txTests())
	runGroup(t, config, "Store", storeTests())
	runGroup(t, config, "Sweep", sweepTests())
	runGroup(t, config, "Dialect", dialectTests())
	runGroup(t, config, "Failures", failureTests())
	runGroup(t, config, "Admin", adminTests())
	runGroup(t, config, "Inbox", inboxTests())
}

// testCase is one test of the suite.
type testCase struct {
	name string
	run  func(f *fixture)
}

func runGroup(t *testing.T, config Config, name string, tests []testCase) {
	t.Helper()
	t.Run(name, func(t *testing.T) {
		t.Parallel()
		for _, test := range tests {
			t.Run(test.name, func(t *testing.T) {
				t.Parallel()
				test.run(newFixture(t, config))
			})
		}
	})
}
