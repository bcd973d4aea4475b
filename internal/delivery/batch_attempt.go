package delivery

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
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
	if result.Outcome == Failed {
		a.err = result.Err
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
	lostConnection := a.handlerLostConnection()
	for _, key := range a.keys {
		key.interruption = interruption
		key.lostConnection = key.lostConnection || lostConnection
	}
}

// transact runs the transaction. If the table turns out not to be migrated, it runs a second one: only this beginner
// knows that the table needs the older claim.
func (a *attempt) transact(beginner store.Beginner, finish finishFunc) (result Result) {
	b := a.batch
	handled := false
	step := func(tx store.Tx) Result {
		states, err := a.claim(tx)
		if err != nil {
			return Failure(err)
		}
		if len(a.keys) == 0 {
			return Result{Outcome: Replayed} // There is nothing to commit.
		}
		handled = true
		return a.handle(tx, states, finish)
	}
	result, a.rollbackFailed = withTx(b.ctx, beginner, b.waitDeadline(), step)
	unmigrated := errors.Is(result.Err, store.ErrRetryTx) && errors.Is(result.Err, store.ErrSchema)
	if unmigrated && !handled && !a.rollbackFailed {
		result, a.rollbackFailed = withTx(b.ctx, beginner, b.waitDeadline(), step)
	}
	return result
}

// claim claims the keys, and returns the state of each that it got. It removes the others from a.keys, and sets their
// results.
func (a *attempt) claim(tx store.Tx) ([]store.KeyState, error) {
	b := a.batch
	states, err := b.claimSorted(tx, a.keys)
	if err != nil {
		return nil, err
	}
	for i, key := range a.keys {
		held := states[i].Status != store.Claimed && !states[i].Row.Complete
		if held && key.interruption != nil {
			return nil, fmt.Errorf("%w: %w", errStillHeld, key.interruption)
		}
	}

	claimedKeys := make([]*batchKey, 0, len(a.keys))
	claimedStates := states[:0]
	for i, key := range a.keys {
		switch state := states[i]; state.Status {
		case store.Claimed:
			claimedKeys = append(claimedKeys, key)
			claimedStates = append(claimedStates, state)
		case store.Stored:
			if anyInFlight := b.setDuplicateResults(key.Key, key.events, state.Row); anyInFlight {
				a.held = append(a.held, key)
			}
		default:
			b.setResult(inFlight(key.Key), key)
			a.held = append(a.held, key)
		}
	}
	a.keys = claimedKeys
	return claimedStates, nil
}

// claimSorted claims keys in the order of their IDs, so that concurrent claims cannot deadlock. It returns their states
// in the order of keys.
func (b *Batch) claimSorted(tx store.Tx, keys []*batchKey) ([]store.KeyState, error) {
	order := make([]int, len(keys))
	for i := range order {
		order[i] = i
	}
	slices.SortFunc(order, func(x, y int) int { return strings.Compare(keys[x].EventID, keys[y].EventID) })
	sorted := make([]store.BatchKey, len(keys))
	for position, i := range order {
		sorted[position] = store.BatchKey{EventID: keys[i].EventID, Digest: b.first(keys[i]).Digest}
	}
	sortedStates, err := tx.ClaimBatch(b.Source, sorted)
	if err != nil {
		return nil, err
	}
	states := make([]store.KeyState, len(keys))
	for position, i := range order {
		states[i] = sortedStates[position]
	}
	return states, nil
}

// handle runs the handler for the claimed keys, and finishes the transaction.
func (a *attempt) handle(tx store.Tx, states []store.KeyState, finish finishFunc) Result {
	b := a.batch
	b.setResult(Failure(ErrAbandoned), a.keys...) // This replaces the InFlight of an earlier pass if the handler panics.
	for _, key := range a.keys {
		b.first(key).Progress.Claimed = true
	}
	if err := a.scope.Handle(tx, firstEvents(a.keys)); err != nil {
		return Failure(err)
	}
	if err := finish(tx, a.keys[0].Key); err != nil {
		return Failure(err)
	}
	for i, key := range a.keys {
		event := b.first(key)
		event.Result = executed(event.Digest, states[i].Row.ClaimedAt, store.Response{})
		b.setDuplicateResults(key.Key, key.events[1:], event.Result.Row)
	}
	return Result{Outcome: Executed}
}
