package idempotency

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/inside"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Event is one event of a batch.
type Event struct {
	ID   string
	Body []byte // of which only a digest is stored. It may be nil
}

// BatchResult is what became of one event of a batch. Without an Err its effect is there, once.
type BatchResult struct {
	Replayed    bool      // it had taken effect before, or with an earlier event of the batch that has its id
	Provisional bool      // the call was joined: nothing is durable until the caller's transaction commits
	ClaimedAt   time.Time // when the delivery that took effect claimed the key: by the database's clock, in UTC
	Err         error     // as that of [Do]
}

// DoBatch is [Do] for many events of one source, such as the messages that a queue hands over at a time. fc gets those
// that have not taken effect yet, in the order given, and writes for all of them at once. A consumer decides by the
// result of each event, of which there is one in the order of events, whatever the error is. The error is nil if no
// result has one.
//
// Up to 500 events share a transaction, and fc is called once for each. If it fails, everything is undone, and it is
// called again for each half of these events, in a transaction of its own, and for the halves of that which fails
// again. So in the end only events for which it fails alone have an error. fc has to be ready for any part of the
// events.
//
// An event that another delivery holds does not hinder the others: it is tried again until the wait is over, and so are
// all events of a transaction that met a deadlock or lost its connection.
//
// In a transaction, and inside another handler, the call is joined, as Do is. The options are those of Do. The events
// have no answers: [Respond] fails with [ErrAlreadyResponded].
func DoBatch(db *gorm.DB, source string, events []Event, fc func(tx *gorm.DB, fresh []Event) error, opts ...Option) ([]BatchResult, error) {
	b := &batch{db: db, source: source, events: events, opts: opts, handler: fc, results: make([]BatchResult, len(events))}
	c, err := newCall(db, source, "of a batch", nil, opts)
	if err == nil && fc == nil {
		err = store.Unsupported("a nil handler")
	}
	if err == nil && c.options.before != nil {
		err = store.Unsupported("WithBefore for a batch")
	}
	if err != nil {
		for i := range b.results {
			b.results[i].Err = err
		}
		return b.results, err
	}
	for i := range b.results {
		b.results[i].Err = errAbandoned // until it is known better
	}
	defer b.observe(c)
	b.run(c)
	return b.results, b.failure()
}

// batch is one call of DoBatch.
type batch struct {
	db      *gorm.DB
	source  string
	events  []Event
	opts    []Option
	handler func(tx *gorm.DB, fresh []Event) error

	digests []byte // of the events, equally long
	results []BatchResult
	waited  time.Duration
	joined  bool

	recorded time.Duration // it took to write which events have failed
}

// batchKey is a key, and the events that have its id.
type batchKey struct {
	id     string
	events []int
}

// keys are those of the events, in the order of their bytes. An id that cannot be one is refused.
func (b *batch) keys() (keys []batchKey) {
	order := make([]int, len(b.events))
	for i := range order {
		order[i] = i
	}
	slices.SortStableFunc(order, func(i, j int) int { return strings.Compare(b.events[i].ID, b.events[j].ID) })
	for n, i := range order {
		if last := len(keys) - 1; last >= 0 && keys[last].id == b.events[i].ID {
			keys[last].events = keys[last].events[:len(keys[last].events)+1] // the next one in order
			continue
		}
		keys = append(keys, batchKey{id: b.events[i].ID, events: order[n : n+1]})
	}
	return slices.DeleteFunc(keys, func(key batchKey) bool {
		err := validateKey(b.key(key))
		if err != nil {
			b.fail(err, key)
		}
		return err != nil
	})
}

func (b *batch) key(key batchKey) store.Key { return store.Key{Source: b.source, EventID: key.id} }

func (b *batch) fail(err error, keys ...batchKey) {
	for _, key := range keys {
		for _, i := range key.events {
			b.results[i] = BatchResult{Err: err}
		}
	}
}

func (b *batch) digest(event int) []byte {
	size := len(b.digests) / len(b.events)
	return b.digests[event*size : (event+1)*size]
}

// run delivers all events, and again those that others held, until the wait is over.
func (b *batch) run(c *call) {
	for _, event := range b.events {
		b.digests = c.options.digest.appendStored(b.digests, event.Body)
	}
	for keys := b.keys(); len(keys) > 0; {
		var again []batchKey
		for part := range slices.Chunk(keys, store.MaxBatch) {
			again = append(again, b.deliver(part)...)
		}
		left := time.Until(c.Began.Add(c.options.wait))
		if len(again) == 0 || b.joined || left <= 0 || !b.sleep(c.ctx, min(left, 10*time.Millisecond+rand.N(90*time.Millisecond))) { //nolint:gosec // jitter is no secret
			return
		}
		keys = again
	}
}

func (b *batch) sleep(ctx context.Context, pause time.Duration) bool {
	b.waited += pause
	select {
	case <-time.After(pause):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// deliver delivers events in one transaction, or in several if the handler fails. It returns those that may fare better
// later.
func (b *batch) deliver(keys []batchKey) (again []batchKey) {
	p := part{batch: b, open: keys}
	err := p.deliver()
	if err != nil {
		b.fail(err, p.open...)
	}
	for _, key := range p.changed {
		p.record(key, delivery.Mismatch, ErrDigestMismatch)
	}
	switch half := len(p.open) / 2; {
	case err == nil || errors.Is(err, ErrOutcomeUnknown):
	case !p.own && Transient(err):
		return append(p.held, p.open...)
	case half > 0 && p.divisible:
		return slices.Concat(p.held, b.deliver(p.open[:half]), b.deliver(p.open[half:]))
	case p.divisible:
		p.record(p.open[0], delivery.Failed, err)
	}
	return p.held
}

// record lists an event with those that failed, as long as that has not taken much time in all.
func (p *part) record(key batchKey, outcome delivery.Outcome, err error) {
	if began := time.Now(); p.recorded < failureTime {
		p.call.recordFailure(p.key(key), outcome, err)
		p.recorded += time.Since(began)
	}
}

// part are events that share a transaction.
type part struct {
	*batch

	call      *call
	open      []batchKey // without a result: in the end those that an error is about
	held      []batchKey // by others
	changed   []batchKey // that came with another payload
	divisible bool       // the error may be about some of the events alone
	own       bool       // it is the handler's, for another reason than the database
}

func (p *part) deliver() (err error) {
	if p.call, err = newCall(p.db, p.source, p.open[0].id, nil, p.opts); err != nil {
		return err
	}
	c := p.call
	c.answered = true
	defer func() {
		c.body, c.handler = nil, nil
		err = withContextError(c.ctx, err)
		c.runAfterCommit()
	}()
	if err := c.scope.Enter(c.db); err != nil {
		p.divisible = errors.Is(err, inside.ErrHeld)
		return c.misplaced(err)
	}
	defer func() {
		if lost := c.scope.Leave(c.Outcome == delivery.Executed); lost != nil {
			err, c.Outcome = delivery.Join(lost, err), delivery.Failed
		}
	}()
	for _, key := range p.open[1:] {
		if !c.scope.Hold(inside.Key{Table: c.scope.Key.Table, Key: p.key(key)}) {
			p.divisible = true
			return reentrant(p.key(key))
		}
	}
	p.joined = c.joined()
	if err := c.prepare(); err != nil {
		return err
	}
	err = p.transact()
	handlerRan := c.handler != nil
	if errors.Is(err, store.ErrStartOver) && !handlerRan {
		return p.transact()
	}
	return err
}

// transact claims what is free, runs the handler for that, and finds out about the rest.
func (p *part) transact() (err error) {
	c := p.call
	tx, err := c.Store.Begin(c.ctx)
	if err != nil {
		return err
	}
	defer func() {
		if c.Outcome == delivery.Executed {
			return
		}
		if lost := tx.Rollback(); lost != nil {
			err = delivery.Join(lost, err)
		}
	}()
	won, err := p.claim(tx)
	if err != nil || len(p.open) == 0 {
		return err
	}
	p.divisible = true
	c.handler = func(tx *gorm.DB) error {
		err := p.handler(tx, p.fresh())
		p.own = err != nil && TransientError(tx.Statement.Context, err) == nil
		return err
	}
	answer, err := c.Handle(tx)
	if err != nil {
		return err
	}
	if err := tx.Commit(c.Key, answer); err != nil {
		return err
	}
	c.Outcome = delivery.Executed
	for _, key := range p.open {
		p.judge(key, store.Row{Digest: p.digest(key.events[0]), ClaimedAt: won[key.id], Complete: true})
		p.results[key.events[0]].Replayed = false
	}
	return nil
}

// claim leaves open what is free, and judges what somebody else has.
func (p *part) claim(tx store.Tx) (won map[string]time.Time, err error) {
	var ids []string
	var digests []byte
	for _, key := range p.open {
		ids, digests = append(ids, key.id), append(digests, p.digest(key.events[0])...)
	}
	won = make(map[string]time.Time, len(ids))
	err = tx.ClaimBatch(p.source, ids, digests, func(id string, at time.Time) { won[id] = at })
	if err != nil || len(won) == len(ids) {
		return won, err
	}
	rows := make(map[string]store.Row) // a key without one is held
	ids = slices.DeleteFunc(ids, func(id string) bool { return !won[id].IsZero() })
	if err := tx.FindBatch(p.source, ids, func(id string, row store.Row) { rows[id] = row }); err != nil {
		return won, err
	}
	var free []batchKey
	for _, key := range p.open {
		if !won[key.id].IsZero() {
			free = append(free, key)
			continue
		}
		row := rows[key.id]
		p.judge(key, row)
		if !row.Complete {
			p.held = append(p.held, key)
		}
	}
	p.open = free
	return won, nil
}

// judge says what the row of a key means for each of its events.
func (p *part) judge(key batchKey, row store.Row) {
	for _, i := range key.events {
		p.call.Digest, p.call.body = p.digest(i), p.events[i].Body
		result := BatchResult{Replayed: true, Provisional: p.joined, ClaimedAt: row.ClaimedAt}
		switch {
		case !row.Complete:
			result = BatchResult{Err: fmt.Errorf("%w: %v", ErrInFlight, p.key(key))}
		case !p.call.Matches(row.Digest):
			result = BatchResult{Err: mismatch(p.key(key), row)}
			p.changed = append(p.changed, key)
		}
		p.results[i] = result
	}
}

// fresh are the events to handle, of each id the first one.
func (p *part) fresh() []Event {
	places := make([]int, len(p.open))
	for i, key := range p.open {
		places[i] = key.events[0]
	}
	slices.Sort(places)
	events := make([]Event, len(places))
	for i, place := range places {
		events[i] = p.events[place]
	}
	return events
}

// observe tells Config.Observe of each event.
func (b *batch) observe(c *call) {
	for i, result := range b.results {
		c.plugin.observe(c.ctx, c.db, Observation{
			Kind: result.kind(), Source: b.source, EventID: b.events[i].ID,
			Duration: time.Since(c.Began), Waited: b.waited, Provisional: b.joined, Err: result.Err,
		})
	}
}

func (r BatchResult) kind() Kind {
	switch {
	case errors.Is(r.Err, ErrOutcomeUnknown):
		return OutcomeUnknown
	case errors.Is(r.Err, ErrInFlight):
		return InFlight
	case errors.Is(r.Err, ErrDigestMismatch):
		return Mismatch
	case errors.Is(r.Err, ErrSkip):
		return Declined
	case r.Err != nil:
		return Failed
	case r.Replayed:
		return Replayed
	}
	return Executed
}

// failure is the error of the batch: that of an event for which another delivery has a chance, if there is one.
func (b *batch) failure() error {
	var failure error
	failed := 0
	for _, result := range b.results {
		if result.Err == nil {
			continue
		}
		if failed++; failure == nil || !Retryable(failure) && Retryable(result.Err) {
			failure = result.Err
		}
	}
	if failure == nil {
		return nil
	}
	return fmt.Errorf("idempotency: %d of %d events failed: %w", failed, len(b.events), failure)
}
