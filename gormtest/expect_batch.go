package gormtest

import (
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Batch expects one transaction of idempotency.DoBatch, which claims the events in any order. Nothing is queued until
// you specify the outcome:
//
//	batch := gormtest.Expect(mock).Batch("orders", events...).WithReplayed("evt_2").Won()
//	mock.ExpectExec(`INSERT INTO "orders"`).WillReturnResult(sqlmock.NewResult(0, 2)) // your handler's SQL
//	batch.Commits()
//
// If the handler fails for more than one event, DoBatch retries each half of them: expect a batch for each transaction.
//
// The Body of an event matters only if the event is replayed: it is the payload of the first delivery. Batch panics
// unless there are 1 to 500 distinct events.
func (e Expectations) Batch(source string, events ...idempotency.Event) ExpectedBatch {
	bodies := make(map[string][]byte)
	for _, event := range slices.Backward(events) { // The first event with an ID is the one that claims it.
		bodies[event.ID] = event.Body
	}
	if len(bodies) == 0 || len(bodies) > store.MaxBatch {
		panic(fmt.Sprintf("gormtest: Batch: got %d distinct events, want 1 to %d", len(bodies), store.MaxBatch))
	}
	return ExpectedBatch{call: call{handle: e, source: source}, bodies: bodies, taken: make(map[string]takenKey)}
}

// Batch expects a transaction of a batch inside this handler, on its handle and within a savepoint.
func (h ExpectedHandler) Batch(source string, events ...idempotency.Event) ExpectedBatch {
	return h.nested().Batch(source, events...)
}

// ExpectedBatch is a transaction of a batch whose outcome is not specified yet. Its With methods return a copy, and
// panic if an event is not in the batch.
type ExpectedBatch struct {
	call call

	// bodies has the payload of each event ID, and taken has the rows of those that are duplicates.
	bodies map[string][]byte
	taken  map[string]takenKey
}

// WithReplayed makes some of the events duplicates of earlier deliveries. The handler does not receive them.
func (b ExpectedBatch) WithReplayed(eventIDs ...string) ExpectedBatch {
	return b.withRows(eventIDs, b.replayedRow)
}

// WithMismatch makes some of the events duplicates with a different payload. Their result is
// idempotency.ErrDigestMismatch, and the handler does not receive them.
func (b ExpectedBatch) WithMismatch(eventIDs ...string) ExpectedBatch {
	return b.withRows(eventIDs, func(id string) takenKey {
		return takenKey{eventID: id, digest: make([]byte, sha256.Size), complete: true}
	})
}

// WithInFlight lets other deliveries hold the keys of some of the events. Their result is idempotency.ErrInFlight, and
// the handler does not receive them. As for [ExpectedClaim.InFlight], the call must not wait.
func (b ExpectedBatch) WithInFlight(eventIDs ...string) ExpectedBatch {
	return b.withRows(eventIDs, func(id string) takenKey {
		row := b.replayedRow(id)
		row.complete = false
		return row
	})
}

// Won expects the handler to run for the events that no With method has named. Next, expect the handler's statements,
// and then call Commits, FailsToCommit or RollsBack on the returned value. A batch has no response.
func (b ExpectedBatch) Won() ExpectedHandler {
	keys := b.keys()
	if len(keys.fresh) == 0 {
		panic("gormtest: Won: every event of the batch is a duplicate, so the handler does not run: use Replayed")
	}
	script := b.call.newScript()
	script.claimBatch(keys)
	return ExpectedHandler{ExpectedAnswer: ExpectedAnswer{call: b.call, script: script}}
}

// Replayed expects the events that no With method has named to be replayed. The handler does not run.
func (b ExpectedBatch) Replayed() {
	b.call.newScript().claimBatch(b.WithReplayed(b.keys().fresh...).keys())
}

// Fails expects the claim of all events to fail with err. The handler does not run. After an error that DoBatch retries,
// such as a deadlock, expect a batch for each attempt.
func (b ExpectedBatch) Fails(err error) {
	b.taken = nil
	b.call.newScript().failBatch(b.keys(), err)
}

func (b ExpectedBatch) withRows(eventIDs []string, rowOf func(eventID string) takenKey) ExpectedBatch {
	b.taken = maps.Clone(b.taken)
	for _, id := range eventIDs {
		if _, inBatch := b.bodies[id]; !inBatch {
			panic(fmt.Sprintf("gormtest: event %q is not in the batch: pass it to Batch too", id))
		}
		b.taken[id] = rowOf(id)
	}
	return b
}

// replayedRow uses SHA-256, whichever digest the call has: each row is compared using its own digest.
func (b ExpectedBatch) replayedRow(eventID string) takenKey {
	digest := sha256.Sum256(b.bodies[eventID])
	return takenKey{eventID: eventID, digest: digest[:], complete: true}
}

func (b ExpectedBatch) keys() batchKeys {
	keys := batchKeys{all: slices.Sorted(maps.Keys(b.bodies))}
	for _, id := range keys.all {
		if row, taken := b.taken[id]; taken {
			keys.taken = append(keys.taken, row)
		} else {
			keys.fresh = append(keys.fresh, id)
		}
	}
	return keys
}

// batchColumns are the columns of a lookup of several keys.
var batchColumns = []string{"event_id", "payload_digest", "claimed_at", "complete"}

// batchKeys are the keys of one transaction of a batch. Each list is sorted by event ID, as the plugin's claim is.
type batchKeys struct {
	all []string

	// fresh has the keys that the claim wins, and taken has the others.
	fresh []string
	taken []takenKey
}

func (k batchKeys) takenIDs() []string {
	ids := make([]string, len(k.taken))
	for i, key := range k.taken {
		ids[i] = key.eventID
	}
	return ids
}

// takenKey is the row of another delivery. An incomplete row is in flight on every database.
type takenKey struct {
	eventID  string
	digest   []byte
	complete bool
}
