package idempotency

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

// batchAttempt is one transaction of a batch. It sets the results of the events that it commits or cannot claim.
type batchAttempt struct {
	batch   *batch
	call    *call
	handler func(tx *gorm.DB, fresh []Event) error

	keys []batchKey // In input order. After the claim, only those that it won.
	held []batchKey // By other deliveries.

	err  error // Why keys were not committed.
	kind batchFailureKind

	handlerRan       bool
	handlerErr       error
	handlerTransient error // The transient database error behind handlerErr, which need not wrap it.
	lost             bool  // The caller's transaction is no longer usable.
}

// attempt processes the keys in one transaction.
func (b *batch) attempt(keys []batchKey, handler func(*gorm.DB, []Event) error) *batchAttempt {
	c, err := newCall(b.call.db, b.source, keys[0].id, nil, b.opts)
	if err != nil {
		return &batchAttempt{call: b.call, keys: keys, err: err, kind: fatalFailure}
	}
	c.Began = b.call.Began
	c.answered = true
	b.call = c
	defer func() { // The handler's context keeps the call alive.
		c.body = nil
		c.handler = nil
	}()
	a := &batchAttempt{batch: b, call: c, handler: handler, keys: keys}
	a.err = a.run()
	a.kind = a.classify()
	if a.mayStillHoldKeys() {
		interruption := a.sharedError()
		lostConnection := a.handlerLostConnection()
		for _, key := range a.keys {
			progress := &b.progress[key.events[0]]
			progress.interruption = interruption
			progress.lostConnection = progress.lostConnection || lostConnection
		}
	}
	c.runAfterCommit()
	return a
}

var errProbeSucceeded = errors.New("idempotency: roll back the probe")

// probe runs the handler for one event and always rolls back, because a commit would overtake earlier events.
func (b *batch) probe(key batchKey) batchFailureKind {
	a := b.attempt([]batchKey{key}, func(tx *gorm.DB, fresh []Event) error {
		if err := b.handler(tx, fresh); err != nil {
			return err
		}
		return errProbeSucceeded
	})
	return a.kind
}

// run enters the scope for the duration of the transaction.
func (a *batchAttempt) run() (err error) {
	c := a.call
	if err := c.scope.Enter(c.db); err != nil {
		return c.misplaced(err)
	}
	defer func() {
		if lost := c.scope.Leave(c.Outcome == delivery.Executed); lost != nil {
			a.lost = true
			c.Outcome = delivery.Failed
			err = delivery.Join(lost, err)
		}
	}()
	for _, key := range a.keys[1:] {
		if !c.scope.Hold(txscope.Key{Table: c.scope.Key.Table, Key: a.batch.key(key)}) {
			return reentrant(a.batch.key(key))
		}
	}
	if err := c.prepare(); err != nil {
		return err
	}
	err = a.transact()
	unmigrated := errors.Is(err, store.ErrRetryTx) && errors.Is(err, ErrSchema)
	if unmigrated && !a.handlerRan {
		return a.transact() // Only this attempt's store knows that the table needs the older claim.
	}
	return err
}

// transact claims the free keys, runs the handler for them, and commits.
func (a *batchAttempt) transact() (err error) {
	b := a.batch
	c := a.call
	tx, err := c.Store.Begin(c.ctx, b.waitDeadline())
	if err != nil {
		return err
	}
	defer func() {
		if c.Outcome == delivery.Executed {
			return
		}
		if lost := tx.Rollback(); lost != nil {
			a.lost = c.joined()
			err = delivery.Join(lost, err)
		}
	}()
	won, err := a.claim(tx)
	if err != nil || len(a.keys) == 0 {
		return err
	}
	b.fail(errAbandoned, a.keys...) // Reported if the handler panics, also for keys that were in flight earlier.
	c.handler = a.handle
	c.scope.MultipleEvents = len(a.keys) > 1
	response, err := c.Handle(tx)
	if err != nil {
		return err
	}
	if err := tx.Commit(c.Key, response); err != nil {
		return err
	}
	c.Outcome = delivery.Executed
	for _, key := range a.keys {
		first := key.events[0]
		a.setResults(key, store.Row{Digest: b.digest(first), ClaimedAt: won[key.id], Complete: true})
		b.setResult(first, delivery.Executed, BatchResult{Provisional: c.joined(), ClaimedAt: won[key.id]})
	}
	return nil
}

// handle calls the handler with the first event of each key.
func (a *batchAttempt) handle(tx *gorm.DB) error {
	fresh := make([]Event, len(a.keys))
	for i, key := range a.keys {
		fresh[i] = a.batch.events[key.events[0]]
	}
	a.handlerRan = true
	a.handlerErr = a.handler(tx, fresh)
	if a.handlerErr != nil {
		a.handlerTransient = TransientError(tx.Statement.Context, a.handlerErr)
	}
	return a.handlerErr
}

// claim returns the claim time of each key that it won. It removes the others from a.keys and sets their results.
func (a *batchAttempt) claim(tx store.Tx) (map[string]time.Time, error) {
	sorted := slices.Clone(a.keys) // Claims in ID order cannot deadlock with each other.
	slices.SortFunc(sorted, func(x, y batchKey) int { return strings.Compare(x.id, y.id) })
	keys := make([]store.BatchKey, len(sorted))
	for i, key := range sorted {
		keys[i] = store.BatchKey{EventID: key.id, Digest: a.batch.digest(key.events[0])}
	}
	states, err := tx.ClaimBatch(a.batch.source, keys)
	if err != nil {
		return nil, err
	}
	won := make(map[string]time.Time, len(keys))
	rows := make(map[string]store.Row) // A key without a row is held.
	for i, state := range states {
		switch state.Status {
		case store.Claimed:
			won[keys[i].EventID] = state.Row.ClaimedAt
		case store.Stored:
			rows[keys[i].EventID] = state.Row
		}
	}
	for _, key := range a.keys {
		held := won[key.id].IsZero() && !rows[key.id].Complete
		if interruption := a.batch.progress[key.events[0]].interruption; held && interruption != nil {
			return won, fmt.Errorf("%w: %w", errStillHeld, interruption)
		}
	}
	var claimed []batchKey
	for _, key := range a.keys {
		if !won[key.id].IsZero() {
			claimed = append(claimed, key)
			continue
		}
		row := rows[key.id]
		a.setResults(key, row)
		if !row.Complete {
			a.held = append(a.held, key)
		}
	}
	a.keys = claimed
	return won, nil
}

// setResults compares each event of a key with the key's row.
func (a *batchAttempt) setResults(key batchKey, row store.Row) {
	b := a.batch
	for _, i := range key.events {
		a.call.Digest = b.digest(i)
		a.call.body = b.events[i].Body
		switch {
		case !row.Complete:
			b.setResult(i, delivery.InFlight, BatchResult{Err: fmt.Errorf("%w: %v", ErrInFlight, b.key(key))})
		case !a.call.Matches(row.Digest):
			b.setResult(i, delivery.Mismatch, BatchResult{Err: mismatch(b.key(key), row)})
		default:
			b.setResult(i, delivery.Replayed, BatchResult{Replayed: true, Provisional: a.call.joined(), ClaimedAt: row.ClaimedAt})
		}
	}
}
