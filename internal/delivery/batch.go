package delivery

import (
	"context"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/verdict"
)

// Batch is one delivery of many events of a source. Set its exported fields, then call Run once.
type Batch struct {
	Source   string
	Events   []Event
	Handler  BatchHandler
	Database Database

	// Wait is how long after Began the batch waits for keys and rows that other transactions hold. It is also how long
	// each transaction is retried after transient failures. A joined batch ignores it.
	Wait  time.Duration
	Began time.Time

	// Ordered keeps later events from overtaking one that fails or is in flight.
	Ordered bool

	ctx context.Context

	// held has the keys that other deliveries held during the current pass.
	held []*batchKey

	// joined reports that the latest attempt ran inside an existing transaction.
	joined bool
}

// Event is one event of a batch.
type Event struct {
	ID string

	// Digest has the same length for all events.
	Digest []byte

	// Result and Progress are set by Run, even if the handler panics.
	Result   Result
	Progress Progress
}

// BatchHandler is the application's side of a batch. Events are identified by their index in Batch.Events.
type BatchHandler interface {
	// CheckKey returns an error if a key cannot be stored.
	CheckKey(key store.Key) error

	// CheckDigest returns an error if a stored row belongs to a different payload than the event's.
	CheckDigest(event int, stored store.Row) error

	// NewScope returns the scope for one attempt to process the events, whose IDs are distinct.
	NewScope(events []int) Scope
}

// Scope is the application's side of one attempt of a batch.
type Scope interface {
	// Run enters the scope, calls transact, and leaves it. The result is that of the transaction: Executed if it has
	// committed, Replayed if there was nothing to claim, or Failed. After a commit, Run does the work that had to wait
	// for it. It fails with ErrReentrant if a handler in the same transaction holds one of the keys.
	Run(transact func(store.Beginner) Result) Result

	// Handle runs the user's handler in tx for the events that were claimed. It is called at most once, inside Run.
	Handle(tx store.Tx, events []int) error

	// Report is called after Run.
	Report() ScopeReport
}

// ScopeReport is what a scope knows about a finished attempt.
type ScopeReport struct {
	// Joined reports that the attempt ran inside an existing transaction.
	Joined bool

	// CallerTxLost reports that the existing transaction can no longer commit.
	CallerTxLost bool

	// RollbackOnly reports that a statement left the attempt's own transaction unable to commit.
	RollbackOnly bool

	// HandlerRan reports that the user's handler was called, and HandlerErr is what it returned.
	HandlerRan bool
	HandlerErr error

	// TransientErr is the transient database error behind HandlerErr, which need not wrap it.
	TransientErr error
}

// Database is the part of store.Store that a batch needs to decide how to continue after a failure.
type Database interface {
	store.ErrorClassifier

	IsUnavailable(err error) bool
	IsMissingObject(err error) bool
	HasRowLocks() bool
}

// batchKey is a key, and the events of the batch that have it.
type batchKey struct {
	eventID string

	// events is in ascending order. The handler gets the first one, and the others are its duplicates.
	events []int

	// state is the result of the latest claim.
	state *store.KeyState

	// interruption is the error of an earlier attempt whose transaction may still hold the key on the server.
	interruption error

	// failedAmbiguously reports that an earlier attempt failed in a way that the events may have caused.
	failedAmbiguously bool
}

// Run processes the events in input order, and sets the result of each.
func (b *Batch) Run(ctx context.Context) {
	b.ctx = ctx
	for i := range b.Events {
		b.Events[i].Result = Failure(verdict.ErrAbandoned) // This remains if the handler panics.
	}
	if b.Ordered {
		b.runOrdered()
		return
	}
	b.runPasses(b.groupByKey())
}

// groupByKey returns the keys in order of first occurrence. It fails events with an invalid key.
func (b *Batch) groupByKey() []*batchKey {
	keys := make([]*batchKey, 0, len(b.Events))
	byID := make(map[string]*batchKey, len(b.Events))
	// These two save allocations per key.
	keyStorage := make([]batchKey, len(b.Events))
	indexStorage := make([]int, len(b.Events))
	for i := range b.Events {
		event := &b.Events[i]
		if key, duplicate := byID[event.ID]; duplicate {
			key.events = append(key.events, i)
			continue
		}
		key := &keyStorage[i]
		key.eventID = event.ID
		if err := b.Handler.CheckKey(b.storeKey(key)); err != nil {
			event.Result = Failure(err)
			continue
		}
		indexStorage[i] = i
		key.events = indexStorage[i : i+1 : i+1]
		byID[event.ID] = key
		keys = append(keys, key)
	}
	return keys
}

func (b *Batch) storeKey(key *batchKey) store.Key {
	return store.Key{Source: b.Source, EventID: key.eventID}
}

// first returns the event of a key that the handler gets.
func (b *Batch) first(key *batchKey) *Event { return &b.Events[key.events[0]] }

func firstEvents(keys []*batchKey) []int {
	events := make([]int, len(keys))
	for i, key := range keys {
		events[i] = key.events[0]
	}
	return events
}

// setResult sets the result of all events of the keys.
func (b *Batch) setResult(result Result, keys ...*batchKey) {
	for _, key := range keys {
		for _, i := range key.events {
			b.Events[i].Result = result
		}
	}
}

// setDuplicateResults compares events of a key with the key's row, and reports whether any of them is in flight.
func (b *Batch) setDuplicateResults(key store.Key, events []int, row store.Row) (anyInFlight bool) {
	for _, i := range events {
		result := DuplicateOf(key, row, b.Handler.CheckDigest(i, row))
		b.Events[i].Result = result
		anyInFlight = anyInFlight || result.Outcome == InFlight
	}
	return anyInFlight
}
