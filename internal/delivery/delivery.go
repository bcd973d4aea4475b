// Package delivery is the protocol by which an event takes effect once. Read it from the top.
package delivery

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/delivery/gate"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

const (
	// firstPause and longestPause bound the sleep between two claims of a delivery that waits. Each is jittered, so
	// that the waiting processes do not come back together.
	firstPause   = 10 * time.Millisecond
	longestPause = 250 * time.Millisecond

	// maxRestarts is how often a transaction is started over because claiming met a serialization failure or a
	// deadlock.
	maxRestarts = 3
)

// Outcome is what became of a delivery.
type Outcome int

// The outcomes.
const (
	Failed   Outcome = iota // nothing was kept; with store.ErrOutcomeUnknown perhaps all was
	Executed                // the handler ran, and its effect is kept with the key
	Replayed                // the row of an earlier delivery is the answer
	Mismatch                // the row of an earlier delivery is of another payload
	InFlight                // another delivery holds the key

	unprepared // there is no answer, and Before has not run
)

// Handler is what the protocol asks of its caller.
type Handler interface {
	// Handle runs the user's handler in the transaction, which holds the key now, and returns the answer.
	Handle(tx store.Tx) (store.Response, error)

	// Matches reports whether a stored digest is of this delivery's payload.
	Matches(digest []byte) bool
}

// Place tells deliveries apart inside this process. The pool is part of it: the same key in two databases is two keys.
type Place struct {
	Pool gorm.ConnPool
	Key  store.Key
}

type pass = gate.Pass[Place, store.Row]

// Delivery is one delivery of an event.
type Delivery struct {
	Key     store.Key
	Digest  []byte
	Store   store.Beginner
	Handler Handler

	Began time.Time
	Wait  time.Duration // for another delivery that holds the key, since Began; 0: not at all

	Gate  *gate.Gate[Place, store.Row] // where the deliveries of this process queue; nil: there is no queue
	Pool  gorm.ConnPool
	Width int  // once there is an answer, how many of the queue look it up at the same time
	Share bool // the answer with those who wait: all deliveries on the pool see the same tables

	// Before runs outside of any transaction if there is no answer yet, while the others of the queue wait. It returns
	// the context for the rest of the delivery. nil: there is none.
	Before func(context.Context) (context.Context, error)

	// ReadOnly reports that Handle only looks the key up, so that the protocol may restart after it.
	ReadOnly bool

	// What became of the delivery, once Run has returned.
	Outcome Outcome
	Waited  time.Duration

	pass       pass
	handlerRan bool
	admitted   *pass // nil unless the gate has let the delivery in
}

// Run takes the delivery through the protocol, and sets Outcome. The row is the answer of Executed and Replayed, and
// the earlier delivery's of Mismatch. InFlight comes with an error only if ctx has ended.
//
// Whatever happens, a panic and runtime.Goexit included, no transaction is left when Run returns.
func (d *Delivery) Run(ctx context.Context) (row store.Row, err error) {
	if d.Gate == nil {
		return d.poll(ctx, nil)
	}
	entered := time.Now()
	d.pass.AcceptsShared = d.Share
	pass, err := d.pass.Enter(ctx, d.Gate, Place{d.Pool, d.Key}, d.Wait)
	d.Waited = time.Since(entered).Truncate(time.Millisecond) // less than a millisecond is no wait
	if err != nil {
		d.Outcome = InFlight
		return store.Row{}, ctx.Err()
	}
	d.admitted = pass
	defer func() {
		switch d.Outcome {
		case Executed, Replayed, Mismatch:
			var shared *store.Row
			if d.Share && row.Complete && pass.HasSharers() {
				shared = row.Clone()
			}
			pass.Leave(d.Width, shared)
		default:
			d.LeaveQueue()
		}
	}()
	if pass != nil && pass.Shared != nil {
		d.Outcome = d.judge(pass.Shared)
		return *pass.Shared.Clone(), nil
	}
	return d.poll(ctx, pass)
}

// LeaveQueue lets the next delivery of the event in this process try to claim the key. Another goroutine may call it
// while the handler runs, after rolling the transaction back.
func (d *Delivery) LeaveQueue() { d.admitted.Leave(0, nil) }

// poll claims the key, and claims it again while somebody else holds it, until the wait is over. It sleeps between
// transactions and never inside one, so that waiting holds no connection.
func (d *Delivery) poll(ctx context.Context, pass *pass) (store.Row, error) {
	deadline := d.Began.Add(d.Wait)
	for pause := firstPause; ; pause = min(2*pause, longestPause) {
		row, err := d.restart(ctx, pass, deadline)
		if d.Outcome == unprepared {
			if ctx, err = d.prepare(ctx, pass); err != nil {
				return store.Row{}, err
			}
			deadline = time.Now().Add(d.Wait)
			continue
		}
		if d.Outcome != InFlight {
			return row, err
		}
		pass.MarkLocked()
		left := time.Until(deadline)
		if left <= 0 || !d.sleep(ctx, min(pause/2+rand.N(pause/2), left)) { //nolint:gosec // jitter is no secret
			return store.Row{}, ctx.Err()
		}
	}
}

// prepare runs Before, once. Deliveries that do not wait are told at once that the key is held.
func (d *Delivery) prepare(ctx context.Context, pass *pass) (context.Context, error) {
	before := d.Before
	d.Before, d.Outcome = nil, Failed
	pass.MarkClaimed()
	return before(ctx)
}

// sleep reports whether the delivery may go on after it.
func (d *Delivery) sleep(ctx context.Context, pause time.Duration) bool {
	slept := time.Now()
	timer := time.NewTimer(pause)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
	d.Waited += time.Since(slept)
	return ctx.Err() == nil
}

// restart makes an attempt, and makes it again, a few times, if the claim failed in a way that a new transaction can
// mend, such as a deadlock. It never restarts after the handler has run, whose error may come from another claim.
func (d *Delivery) restart(ctx context.Context, pass *pass, deadline time.Time) (store.Row, error) {
	for restarts := 0; ; restarts++ {
		row, err := d.attempt(ctx, pass, deadline)
		if d.handlerRan || restarts == maxRestarts || !errors.Is(err, store.ErrRetryTx) {
			return row, err
		}
	}
}

// attempt is the protocol in one transaction: claim the key and run the handler, or find out who has the key.
func (d *Delivery) attempt(ctx context.Context, pass *pass, deadline time.Time) (row store.Row, err error) {
	d.Outcome = Failed
	pass.MarkRequest()
	tx, err := d.Store.Begin(ctx, deadline)
	if err != nil {
		return store.Row{}, err
	}
	defer func() {
		if d.Outcome == Executed {
			return
		}
		if lost := tx.Rollback(); lost != nil {
			// Whatever was found out about the key, this is what became of the delivery.
			d.Outcome, row, err = Failed, store.Row{}, Join(lost, err)
		}
	}()

	claimedAt, won, earlier, err := d.claimOrFind(tx, pass != nil && pass.RecentlyStored)
	switch {
	case err != nil:
		return store.Row{}, err
	case won:
		pass.MarkClaimed()
		return d.execute(tx, pass, claimedAt)
	case earlier == nil && d.Before != nil:
		d.Outcome = unprepared
		return store.Row{}, nil
	case earlier == nil:
		d.Outcome = InFlight
		return store.Row{}, nil
	}
	d.Outcome = d.judge(earlier)
	return *earlier, nil
}

// claimOrFind claims the key, or finds the row of whoever has it. Neither means that a transaction which has not
// committed holds the key.
//
// answered says that this process has just seen an answer for the key. Then the row is probably there, and the claim
// would be in vain.
func (d *Delivery) claimOrFind(tx store.Tx, answered bool) (claimedAt time.Time, won bool, earlier *store.Row, err error) {
	if answered || d.Before != nil {
		if earlier, err = tx.Find(d.Key); err != nil || earlier != nil || d.Before != nil {
			return claimedAt, false, earlier, err
		}
	}
	var state store.KeyState
	if d.ReadOnly {
		state, err = tx.Peek(d.Key)
	} else {
		state, err = tx.Claim(d.Key, d.Digest)
	}
	switch {
	case err != nil:
		return claimedAt, false, nil, err
	case state.Status == store.Free:
		return claimedAt, false, nil, store.ErrKeyNotFound
	case state.Status == store.Stored:
		row := state.Row
		return claimedAt, false, &row, nil
	}
	return state.Row.ClaimedAt, state.Status == store.Claimed, nil, nil
}

// execute runs the handler, and keeps what it did. Nobody is answered before that is sure.
func (d *Delivery) execute(tx store.Tx, pass *pass, claimedAt time.Time) (store.Row, error) {
	d.handlerRan = true
	answer, err := d.Handler.Handle(tx)
	if err != nil {
		return store.Row{}, err
	}
	pass.MarkRequest()
	if err := tx.Commit(d.Key, answer); err != nil {
		return store.Row{}, err
	}
	d.Outcome = Executed
	return store.Row{Digest: d.Digest, Response: answer, ClaimedAt: claimedAt, Complete: true}, nil
}

// judge says what the row of an earlier delivery means for this one. Another payload is refused, whether the row is
// complete or not.
func (d *Delivery) judge(earlier *store.Row) Outcome {
	switch {
	case !d.Handler.Matches(earlier.Digest):
		return Mismatch
	case !earlier.Complete:
		return InFlight
	}
	return Replayed
}

// Join is the error of a delivery that failed with err, and whose rollback failed too, with lost.
func Join(lost, err error) error {
	alreadyRolledBack := errors.Is(err, store.ErrHandlerTimeout)
	if alreadyRolledBack || errors.Is(err, lost) {
		return err
	}
	if err == nil || errors.Is(lost, err) || errors.Is(err, store.ErrOutcomeUnknown) && errors.Is(lost, store.ErrOutcomeUnknown) {
		return lost
	}
	return fmt.Errorf("%w: %w", lost, err)
}
