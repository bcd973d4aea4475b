package delivery

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/verdict"
)

// attempt is one transaction of a batch. It sets the results of the events that it commits or cannot claim.
type attempt struct {
	batch *Batch
	scope Scope

	// keys is in input order. After the claim, it has only the keys that were claimed.
	keys []*batchKey

	// held has the keys that other deliveries hold.
	held []*batchKey

	// err is why keys were not committed, and kind is what the batch does about it.
	err  error
	kind failureKind

	report         ScopeReport
	rollbackFailed bool

	// lostKeys reports that another node has committed keys that this attempt had claimed. They were removed from keys.
	lostKeys bool

	// claimedTooMany reports that an ordered attempt was rolled back, because it had claimed keys after a blocked one.
	// They were removed from keys.
	claimedTooMany bool
}

// finishFunc ends a transaction whose handler has succeeded. An error rolls it back.
type finishFunc func(tx store.Tx, key store.Key) error

func commit(tx store.Tx, key store.Key) error { return tx.Commit(key, store.Response{}) }

// discard rolls back a probe, whose commit would overtake earlier events.
func discard(store.Tx, store.Key) error { return errProbeSucceeded }

var errProbeSucceeded = errors.New("idempotency: roll back the probe")

// attempt processes the keys in one transaction.
func (b *Batch) attempt(keys []*batchKey, finish finishFunc) *attempt {
	a := &attempt{batch: b, scope: b.Handler.NewScope(firstEvents(keys)), keys: keys}
	result := a.scope.Run(func(beginner store.Beginner) Result { return a.transact(beginner, finish) })
	a.report = a.scope.Report()
	b.joined = a.report.Joined
	for _, key := range keys {
		for _, i := range key.events {
			b.Events[i].Progress.Joined = a.report.Joined
		}
	}
	lostAllKeys := a.lostKeys && len(a.keys) == 0
	if result.Outcome == Failed && !lostAllKeys {
		a.err = result.Err
	}
	if a.err != nil && len(a.keys) == 0 && a.transactionLost() {
		// Nothing was claimed, so no other event would tell the caller that its transaction is gone.
		a.keys = keys
		a.held = nil
	}
	a.kind = a.classify()
	if a.mayStillHoldKeys() {
		a.recordInterruption()
	}
	return a
}

// recordInterruption marks the keys for the next attempt, which may find them still locked by this one.
func (a *attempt) recordInterruption() {
	interruption := a.sharedError()
	ambiguous := a.failedAmbiguously()
	for _, key := range a.keys {
		key.interruption = interruption
		key.failedAmbiguously = key.failedAmbiguously || ambiguous
	}
}

// transact runs the transaction.
func (a *attempt) transact(beginner store.Beginner, finish finishFunc) (result Result) {
	b := a.batch
	handled := false
	step := func(tx store.Tx) Result {
		if err := a.claim(tx); err != nil {
			return Failure(err)
		}
		if len(a.keys) == 0 || a.claimedTooMany {
			return Result{Outcome: Replayed} // There is nothing to commit.
		}
		handled = true
		return a.handle(tx, finish)
	}
	result, a.rollbackFailed = withTx(b.ctx, beginner, b.waitDeadline(), step)
	if handled && mayHaveLost(b.ctx, result) {
		a.dropLostKeys(beginner)
	}
	return result
}

// claim claims the keys. It removes those that it did not get from a.keys, and sets their results.
func (a *attempt) claim(tx store.Tx) error {
	b := a.batch
	if err := b.claimSorted(tx, a.keys); err != nil {
		return err
	}
	for _, key := range a.keys {
		held := key.state.Status != store.Claimed && !key.state.Row.Complete
		if held && key.interruption != nil {
			return fmt.Errorf("%w: %w", errStillHeld, key.interruption)
		}
	}

	claimed := make([]*batchKey, 0, len(a.keys))
	for _, key := range a.keys {
		switch key.state.Status {
		case store.Claimed:
			claimed = append(claimed, key)
		case store.Stored:
			if anyInFlight := b.setDuplicateResults(b.storeKey(key), key.events, key.state.Row); anyInFlight {
				a.held = append(a.held, key)
			}
		default:
			b.setResult(inFlight(b.storeKey(key)), key)
			a.held = append(a.held, key)
		}
	}
	all := a.keys
	a.keys = claimed
	a.claimedTooMany = a.dropKeysAfterBlocked(all)
	return nil
}

// claimSorted claims keys in the order of their IDs, so that concurrent claims cannot deadlock, and sets their state.
func (b *Batch) claimSorted(tx store.Tx, keys []*batchKey) error {
	sorted, claims := b.sortKeys(keys)
	states, err := tx.ClaimBatch(b.Source, claims)
	if err != nil {
		return err
	}
	for i, key := range sorted {
		key.state = &states[i]
	}
	return nil
}

// sortKeys returns keys in the order of their IDs, and the same keys as a store takes them.
func (b *Batch) sortKeys(keys []*batchKey) (sorted []*batchKey, forStore []store.BatchKey) {
	sorted = slices.Clone(keys)
	slices.SortFunc(sorted, func(x, y *batchKey) int { return strings.Compare(x.eventID, y.eventID) })
	forStore = make([]store.BatchKey, len(sorted))
	for i, key := range sorted {
		forStore[i] = store.BatchKey{EventID: key.eventID, Digest: b.first(key).Digest}
	}
	return sorted, forStore
}

// handle runs the handler for the claimed keys, and finishes the transaction.
func (a *attempt) handle(tx store.Tx, finish finishFunc) Result {
	b := a.batch
	b.setResult(Failure(verdict.ErrAbandoned), a.keys...) // This replaces the InFlight of an earlier pass if the handler panics.
	for _, key := range a.keys {
		b.first(key).Progress.Claimed = true
	}
	if err := a.scope.Handle(tx, firstEvents(a.keys)); err != nil {
		return Failure(err)
	}
	if err := finish(tx, b.storeKey(a.keys[0])); err != nil {
		return Failure(err)
	}
	for _, key := range a.keys {
		event := b.first(key)
		row := store.Row{Digest: event.Digest, ClaimedAt: key.state.Row.ClaimedAt, Complete: true}
		event.Result = executed(row.ClaimedAt)
		b.setDuplicateResults(b.storeKey(key), key.events[1:], row)
	}
	return Result{Outcome: Executed}
}
