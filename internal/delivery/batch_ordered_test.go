package delivery_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/verdict"
)

var errPoison = errors.New("poison")

// fate is what an ordered batch finds for a key.
type fate int

const (
	fresh fate = iota
	storedEarlier
	storedOnOtherNode
	heldBriefly
	heldBeyondWait
	skipped
	poisoned
	deadlockedOnce
	fateCount
)

// orderedCase is a random batch, and the state of its keys.
type orderedCase struct {
	events []delivery.Event
	fates  map[string]fate
}

func newOrderedCase(random *rand.Rand) orderedCase {
	length := []int{3, 12, 40, 2*store.MaxBatch + 7}[random.IntN(4)]
	sometimes := func() bool { return random.IntN(length) < 2 }
	c := orderedCase{fates: make(map[string]fate)}
	for range length {
		event := delivery.Event{ID: fmt.Sprint(random.IntN(2 * length)), Digest: []byte("a")}
		if sometimes() && random.IntN(2) == 0 {
			event.Digest = []byte("b")
		}
		if sometimes() && random.IntN(6) == 0 {
			event.ID = ""
		}
		if random.IntN(length) < 4 {
			c.fates[event.ID] = fate(random.IntN(int(fateCount)))
		}
		c.events = append(c.events, event)
	}
	return c
}

// oneByOne returns the errors and effects of delivering the events singly, up to the first failure.
func (c orderedCase) oneByOne() (errs []error, effects []string) {
	digests := make(map[string]string)
	for id, fate := range c.fates {
		if fate == storedEarlier || fate == storedOnOtherNode {
			digests[id] = "a"
		}
	}
	for _, event := range c.events {
		var err error
		digest, stored := digests[event.ID]
		switch fate := c.fates[event.ID]; {
		case event.ID == "":
			err = errInvalidKey
		case stored && digest != string(event.Digest):
			err = errMismatch
		case stored:
		case fate == heldBeyondWait:
			err = store.ErrInFlight
		case fate == skipped:
			err = errSkip
		case fate == poisoned:
			err = errPoison
		default:
			digests[event.ID] = string(event.Digest)
			effects = append(effects, event.ID)
		}
		errs = append(errs, err)
		if err != nil && !errors.Is(err, errSkip) {
			break
		}
	}
	postponed := slices.Repeat([]error{verdict.ErrPostponed}, len(c.events)-len(errs))
	return append(errs, postponed...), effects
}

func (c orderedCase) newConsumer() *consumer {
	node := newLaggingNode()
	row := store.Row{Digest: []byte("a"), Complete: true}
	for id, fate := range c.fates {
		switch fate {
		case storedEarlier:
			node.rows[id] = row
		case storedOnOtherNode:
			node.remote[id] = row
		case heldBriefly:
			node.holdFor(id, 200*time.Millisecond)
		case heldBeyondWait:
			node.holdFor(id, time.Minute)
		}
	}
	consumer := newConsumer(node.memoryStore)
	consumer.batch.Events = slices.Clone(c.events)
	consumer.batch.Handler = nodeConsumer{consumer: consumer, node: node}
	consumer.batch.Ordered = true
	deadlocked := make(map[string]bool)
	consumer.failure = func(id string) error {
		switch fate := c.fates[id]; {
		case fate == skipped:
			return errSkip
		case fate == poisoned:
			return errPoison
		case fate == storedOnOtherNode, fate == deadlockedOnce && !deadlocked[id]:
			deadlocked[id] = true
			return errDeadlock
		}
		return nil
	}
	return consumer
}

func TestOrderedBatchEqualsDeliveriesOneByOne(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		for seed := range uint64(400) {
			c := newOrderedCase(rand.New(rand.NewPCG(seed, 0)))
			consumer := c.newConsumer()
			consumer.batch.Run(t.Context())
			time.Sleep(time.Hour) // The holders roll back.

			errs, effects := c.oneByOne()
			for i, want := range errs {
				if got := consumer.result(i).Err; !errors.Is(got, want) {
					t.Fatalf("seed %d, event %d: got %v, want %v", seed, i, got, want)
				}
			}
			consumer.db.requireEffects(t, effects...)
			if t.Failed() {
				t.Fatalf("seed %d", seed)
			}
		}
	})
}

func TestOrderedBatchNeedsOneTransactionForAdjacentDuplicates(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		c := newConsumer(newMemoryStore(), "b", "b", "a", "a")
		c.batch.Ordered = true
		c.batch.Run(t.Context())
		c.requireOutcomes(t, delivery.Executed, delivery.Replayed, delivery.Executed, delivery.Replayed)
		if c.db.begun != 1 {
			t.Errorf("got %d transactions, want 1", c.db.begun)
		}
	})
}

func TestOrderedBatchClaimsOnlyTheHeldKeyWhileItWaits(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		db := newMemoryStore()
		db.holdFor("a", 500*time.Millisecond)
		c := newConsumer(db, "a", "b", "c")
		c.batch.Ordered = true
		c.batch.Run(t.Context())
		db.requireEffects(t, "a", "b", "c")
		want := [][]string{{"a", "b", "c"}, {"a"}, {"b", "c"}}
		if got := slices.CompactFunc(db.claims, slices.Equal); !slices.EqualFunc(got, want, slices.Equal) {
			t.Errorf("got claims %v, want %v", got, want)
		}
	})
}

func TestOrderedBatchDoesNotPostponeEventsThatMayBeCommitted(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		db := newMemoryStore()
		db.failFirst(1, "commit", store.ErrOutcomeUnknown)
		c := newConsumer(db, numberedIDs(store.MaxBatch+1)...)
		c.batch.Ordered = true
		c.batch.Run(t.Context())
		requireResult(t, c.result(store.MaxBatch-1), delivery.Failed, store.ErrOutcomeUnknown)
		requireResult(t, c.result(store.MaxBatch), delivery.Failed, verdict.ErrPostponed)
	})
}

func TestOrderedBatchPostponesTheRestIfItIsCancelledAtASkippedEvent(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		c := newConsumer(newMemoryStore(), "skipped", "b")
		c.batch.Ordered = true
		c.failure = func(string) error {
			if isolated := c.handlerCalls == 2; isolated {
				cancel()
			}
			return errSkip
		}
		c.batch.Run(ctx)
		requireResult(t, c.result(1), delivery.Failed, verdict.ErrPostponed)
	})
}
