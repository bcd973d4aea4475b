// Package triage is what operators know about events, and what they can do to them. It decides the state of an event and
// the findings of a health check. The CLI, the web UI, and the packages doctor and inbox only format its results.
//
// An unprocessed event has one of two kinds of row. A call outside the inbox leaves one in the failures table, without a
// payload. A message of the inbox keeps its own, as pending or as a dead letter.
//
// The stores only read pages of rows and change listed rows. Text is matched here, so that a selection means the same on
// every database, and for a listing as for the action that follows it.
//
//   - event.go: an event's record and state
//   - reason.go: its error, and the group to which that belongs
//   - selection.go, search*.go and summary.go: selecting, reading and counting events
//   - recover.go: retrying, cancelling and discarding them
//   - order.go and redelivered.go: what an ordering key means for those
//   - backlog.go and report.go: the counts per source, and the health report
//   - oldest_key.go: the comparison of each source's oldest key with its retry horizon
//
// The package may import only GORM, and the packages gormconn, grace, pluginstate and store.
package triage

import (
	"context"
	"errors"
	"fmt"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/pluginstate"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Triage works on one key table, and on the failures table and the inbox table that belong to it.
type Triage struct {
	Table store.Table
	Admin store.Admin

	// Retention is the plugin's policy, so that operators count expired keys in the same way as its sweeper.
	Retention store.RetentionPolicy

	// RetryHorizons has the sources whose oldest key is checked.
	RetryHorizons map[string]time.Duration

	keys  store.Store
	inbox store.Inbox

	// pool bypasses GORM's plugins, so that no action relies on what a replica has returned.
	pool store.Executor
}

// Of returns the Triage of the plugin that is registered on a handle, which must not be in a transaction. It does no I/O.
// Check an application's handle with idempotency.ConfigOf first, which returns the documented errors.
func Of(db *gorm.DB) (Triage, error) {
	plugin, err := pluginstate.Of(db)
	if err != nil {
		return Triage{}, err
	}
	t := New(db, plugin.Store, plugin.Table, plugin.Retention)
	t.RetryHorizons = plugin.RetryHorizons
	return t, nil
}

// New returns the Triage of a store.
func New(db *gorm.DB, keys store.Store, table store.Table, retention store.RetentionPolicy) Triage {
	return Triage{
		Table:     table,
		Admin:     keys.Admin(gormconn.WithoutStatementCache(db)),
		Retention: retention,
		keys:      keys,
		inbox:     keys.Inbox(),
		pool:      store.Executor{Conn: gormconn.ConnOf(db), Logger: logger.Discard},
	}
}

// Tables has the reason why a table cannot be read, or nil. Inbox wraps store.ErrNoInbox if that table does not exist.
type Tables struct {
	Failures error
	Inbox    error
}

// Kinds returns the kinds of events that can be read. A selection of any other kind fails.
func (t Tables) Kinds() Kinds {
	var kinds Kinds
	if t.Failures == nil {
		kinds |= Failures
	}
	if t.Inbox == nil {
		kinds |= DeadLetters | AllPending
	}
	return kinds
}

// LacksInbox reports whether there is no inbox table, which is normal for an application without an inbox.
func (t Tables) LacksInbox() bool { return errors.Is(t.Inbox, store.ErrNoInbox) }

// HidesMessages reports whether there may be messages that cannot be read.
func (t Tables) HidesMessages() bool { return t.Inbox != nil && !t.LacksInbox() }

// Tables finds out which tables exist and may be read. Any other problem, such as a lost connection, is its error.
func (t Triage) Tables(ctx context.Context) (Tables, error) {
	_, failuresErr := t.Admin.ListFailures(ctx, store.Filter{})
	if failuresErr != nil && !t.isUnavailable(failuresErr) {
		return Tables{}, failuresErr
	}
	inboxErr := t.inbox.Probe(ctx, t.pool)
	if inboxErr != nil && !t.isUnavailable(inboxErr) {
		return Tables{}, inboxErr
	}
	return Tables{Failures: t.failuresProblem(ctx, failuresErr), Inbox: t.inboxProblem(inboxErr)}, nil
}

// failuresProblem explains the error of a query for failures. That reads the keys too, and fails alike whichever table is missing.
func (t Triage) failuresProblem(ctx context.Context, cause error) error {
	if cause == nil {
		return nil
	}
	if errors.Is(cause, store.ErrSchema) {
		if _, keysErr := t.Admin.Sources(ctx); keysErr == nil {
			const format = "failed deliveries are not recorded, because the failures table %s is missing or invalid: %s"
			return store.Mark(fmt.Errorf(format, t.Table.Failures(), store.MigrateHint), cause)
		}
	}
	return fmt.Errorf("the failures table %s cannot be read: %w", t.Table.Failures(), cause)
}

func (t Triage) inboxProblem(cause error) error {
	if cause == nil {
		return nil
	}
	return fmt.Errorf("the inbox table %s cannot be read: %w", t.Table.Inbox(), cause)
}

// isUnavailable reports whether a query failed because a table, a column, a privilege or a policy is missing.
func (t Triage) isUnavailable(err error) bool {
	return errors.Is(err, store.ErrSchema) || errors.Is(err, store.ErrFailuresInaccessible) || t.keys.Failures().IsTableInaccessible(err)
}
