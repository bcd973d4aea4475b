package delivery_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/verdict"
)

var (
	errInvalidKey = errors.New("invalid key")
	errSkip       = verdict.ErrSkip
)

// consumer runs a batch on a memoryStore. Its handler writes each event's ID as an effect.
type consumer struct {
	batch delivery.Batch
	db    *memoryStore

	// failure, if not nil, returns the handler's error for an event.
	failure func(id string) error
	joined  bool

	handlerCalls int
}

// newConsumer returns a consumer of events with the payload "a", which waits for a second.
func newConsumer(db *memoryStore, ids ...string) *consumer {
	c := &consumer{db: db}
	c.batch = delivery.Batch{Handler: c, Database: db, Wait: time.Second, Began: time.Now()}
	for _, id := range ids {
		c.batch.Events = append(c.batch.Events, delivery.Event{ID: id, Digest: []byte("a")})
	}
	return c
}

// failEvent makes the handler fail for an event the first n times.
func (c *consumer) failEvent(n int, id string, err error) {
	c.failure = func(current string) error {
		if current != id || n == 0 {
			return nil
		}
		n--
		return err
	}
}

func (c *consumer) requireOutcomes(t *testing.T, want ...delivery.Outcome) {
	t.Helper()
	var got []delivery.Outcome
	for _, event := range c.batch.Events {
		got = append(got, event.Result.Outcome)
	}
	if !slices.Equal(got, want) {
		t.Errorf("got outcomes %v, want %v", got, want)
	}
}

func (c *consumer) result(event int) delivery.Result { return c.batch.Events[event].Result }

func (*consumer) CheckKey(key store.Key) error {
	if key.EventID == "" {
		return errInvalidKey
	}
	return nil
}

func (c *consumer) CheckDigest(event int, stored store.Row) error {
	return checkDigest(c.batch.Events[event].Digest, stored)
}

func (c *consumer) NewScope([]int) delivery.Scope {
	return &scope{consumer: c, report: delivery.ScopeReport{Joined: c.joined}}
}

type scope struct {
	consumer *consumer
	report   delivery.ScopeReport
}

func (s *scope) Run(transact func(store.Beginner) delivery.Result) delivery.Result {
	return transact(s.consumer.db)
}

func (s *scope) Handle(tx store.Tx, events []int) error {
	c := s.consumer
	c.handlerCalls++
	s.report.HandlerRan = true
	for _, event := range events {
		id := c.batch.Events[event].ID
		write(tx, id)
		if c.failure == nil {
			continue
		}
		if err := c.failure(id); err != nil {
			return s.fail(err)
		}
	}
	return nil
}

func (s *scope) fail(err error) error {
	if errors.Is(err, errPanic) {
		panic(err)
	}
	s.report.HandlerErr = err
	if s.consumer.db.IsTransient(err) {
		s.report.TransientErr = err
	}
	return err
}

func (s *scope) Report() delivery.ScopeReport { return s.report }

func numberedIDs(count int) []string {
	ids := make([]string, count)
	for i := range ids {
		ids[i] = fmt.Sprintf("%04d", i)
	}
	return ids
}

func TestBatchClaimsInKeyOrderAndHandlesInInputOrder(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		db := newMemoryStore()
		db.rows["b"] = store.Row{Digest: []byte("a"), Complete: true}
		c := newConsumer(db, "d", "b", "", "a", "d", "d", "c")
		c.batch.Events[5].Digest = []byte("b")
		c.batch.Run(t.Context())

		c.requireOutcomes(t, delivery.Executed, delivery.Replayed, delivery.Failed, delivery.Executed,
			delivery.Replayed, delivery.Mismatch, delivery.Executed)
		requireResult(t, c.result(2), delivery.Failed, errInvalidKey)
		if want := []string{"a", "b", "c", "d"}; len(db.claims) != 1 || !slices.Equal(db.claims[0], want) {
			t.Errorf("got claims %v, want one of %v", db.claims, want)
		}
		db.requireEffects(t, "d", "a", "c")
	})
}

func TestBatchIsSplitIntoChunks(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		db := newMemoryStore()
		ids := numberedIDs(2*store.MaxBatch + 1)
		newConsumer(db, ids...).batch.Run(t.Context())
		if db.begun != 3 {
			t.Errorf("got %d transactions, want 3", db.begun)
		}
		db.requireEffects(t, ids...)
	})
}

func TestBatchIsolatesAFailingEvent(t *testing.T) {
	t.Parallel()
	for _, cause := range []error{errHandler, errLockTimeout, errLostConnection, errMissingTable} {
		t.Run(cause.Error(), func(t *testing.T) {
			onVirtualTime(t, func(t *testing.T) {
				db := newMemoryStore()
				c := newConsumer(db, "e", "d", "c", "b", "a")
				c.failEvent(1000, "c", cause)
				c.batch.Run(t.Context())
				c.requireOutcomes(t, delivery.Executed, delivery.Executed, delivery.Failed, delivery.Executed, delivery.Executed)
				requireResult(t, c.result(2), delivery.Failed, cause)
				db.requireEffects(t, "e", "d", "b", "a")
			})
		})
	}
}

func TestBatchRetriesADeadlockInPlace(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		db := newMemoryStore()
		c := newConsumer(db, "a", "b", "c")
		c.failEvent(2, "a", errDeadlock)
		c.batch.Run(t.Context())
		if db.begun != 3 {
			t.Errorf("got %d transactions, want 3", db.begun)
		}
		db.requireEffects(t, "a", "b", "c")
	})
}

func TestBatchStopsSoThatNoEventOvertakes(t *testing.T) {
	t.Parallel()
	for name, arrange := range map[string]func(*consumer){
		"persistent deadlock": func(c *consumer) { c.failEvent(1000, "0000", errDeadlock) },
		"unknown commit":      func(c *consumer) { c.db.failFirst(1, "commit", store.ErrOutcomeUnknown) },
		"failed claim":        func(c *consumer) { c.db.failFirst(1, "claim", errMissingTable) },
		"lost caller's transaction": func(c *consumer) {
			c.joined = true
			c.failEvent(1, "0000", errHandler)
			c.db.failFirst(1, "rollback", errLostConnection)
		},
	} {
		t.Run(name, func(t *testing.T) {
			onVirtualTime(t, func(t *testing.T) {
				c := newConsumer(newMemoryStore(), numberedIDs(store.MaxBatch+1)...)
				arrange(c)
				c.batch.Run(t.Context())
				c.requireOutcomes(t, slices.Repeat([]delivery.Outcome{delivery.Failed}, store.MaxBatch+1)...)
				if err := c.result(store.MaxBatch).Err; errors.Is(err, store.ErrOutcomeUnknown) {
					t.Errorf("got an unknown outcome for an event that was never claimed: %v", err)
				}
				c.db.requireEffects(t)
			})
		})
	}
}

func TestBatchRetriesHeldKeysAfterTheOthers(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		db := newMemoryStore()
		db.holdFor("a", 300*time.Millisecond)
		c := newConsumer(db, "a", "b")
		c.batch.Run(t.Context())
		if waited := c.batch.Events[0].Progress.Waited; waited < 250*time.Millisecond {
			t.Errorf("the held event waited %v, want about 300ms", waited)
		}
		db.requireEffects(t, "b", "a")
	})
}

func TestBatchWaitsForAnIncompleteRow(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		db := newMemoryStore()
		db.rows["a"] = store.Row{Digest: []byte("a")}
		time.AfterFunc(300*time.Millisecond, func() {
			db.mu.Lock()
			defer db.mu.Unlock()
			db.rows["a"] = store.Row{Digest: []byte("a"), Complete: true}
		})
		c := newConsumer(db, "a", "b")
		c.batch.Run(t.Context())
		c.requireOutcomes(t, delivery.Replayed, delivery.Executed)
		db.requireEffects(t, "b")
	})
}

func TestJoinedBatchNeverWaits(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		db := newMemoryStore()
		db.holdFor("a", 300*time.Millisecond)
		c := newConsumer(db, "a", "b")
		c.joined = true
		c.batch.Run(t.Context())
		c.requireOutcomes(t, delivery.InFlight, delivery.Executed)
	})
}

// An event that was committed to a caller's transaction stays provisional, wherever later attempts run.
func TestEachEventKeepsThePlacementOfItsAttempt(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		ids := numberedIDs(store.MaxBatch + 1)
		c := newConsumer(newMemoryStore(), ids...)
		c.joined = true
		c.failure = func(string) error {
			c.joined = false // The enclosing handler ends during the first attempt.
			return nil
		}
		c.batch.Run(t.Context())
		first := c.batch.Events[0].Progress.Joined
		last := c.batch.Events[store.MaxBatch].Progress.Joined
		if !first || last {
			t.Errorf("got Joined = %t for the first chunk and %t for the second, want true and false", first, last)
		}
	})
}

// After a lost connection, the server may hold the batch's own keys for a while. Later events must not overtake them.
func TestBatchWaitsForTheKeysOfItsLostTransaction(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		db := newMemoryStore()
		c := newConsumer(db, "a", "b")
		c.failEvent(1, "a", errLostConnection)
		db.fail = func(step string) error {
			if step == "rollback" && db.begun == 1 {
				db.holdFor("a", 300*time.Millisecond)
			}
			return nil
		}
		c.batch.Run(t.Context())
		db.requireEffects(t, "a", "b")
	})
}

func TestBatchSamplesASystemicFailure(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		c := newConsumer(newMemoryStore(), numberedIDs(store.MaxBatch)...)
		c.failure = func(string) error { return errMissingTable }
		c.batch.Run(t.Context())
		if c.handlerCalls > 30 {
			t.Errorf("got %d calls of the handler, want at most 30", c.handlerCalls)
		}
		requireResult(t, c.result(store.MaxBatch-1), delivery.Failed, errMissingTable)
		c.db.requireEffects(t)
	})
}

func TestSuccessfulProbeIsRolledBack(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		ids := numberedIDs(100)
		c := newConsumer(newMemoryStore(), ids...)
		c.failure = func(id string) error {
			if id < ids[10] {
				return errMissingTable
			}
			return nil
		}
		c.batch.Run(t.Context())
		c.db.requireEffects(t, ids[10:]...)
	})
}

func TestPanicAbandonsTheRestOfABatch(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		db := newMemoryStore()
		db.holdFor("a", 300*time.Millisecond)
		c := newConsumer(db, "a", "b")
		c.failEvent(1, "a", errPanic)
		requirePanic(t, func() { c.batch.Run(t.Context()) })
		requireResult(t, c.result(0), delivery.Failed, verdict.ErrAbandoned)
		requireResult(t, c.result(1), delivery.Executed, nil)
		db.requireEffects(t, "b")
	})
}

// A batch of one event and a single delivery must have the same result.
func TestBatchAndSingleDeliveryAgree(t *testing.T) {
	t.Parallel()
	withRow := func(row store.Row) func(*memoryStore) {
		return func(db *memoryStore) { db.rows[eventID] = row }
	}
	held := func(db *memoryStore) { db.holdFor(eventID, time.Hour) }
	cancelled := func(ctx context.Context) (context.Context, context.CancelFunc) {
		ctx, cancel := context.WithCancel(ctx)
		time.AfterFunc(100*time.Millisecond, cancel)
		return ctx, cancel
	}
	expired := func(ctx context.Context) (context.Context, context.CancelFunc) {
		return context.WithTimeout(ctx, 100*time.Millisecond)
	}
	entryPoints := map[string]func(context.Context, *memoryStore) delivery.Result{
		"single": func(ctx context.Context, db *memoryStore) delivery.Result {
			return (&process{db: db}).deliver(ctx, succeeds, time.Second)
		},
		"batch": func(ctx context.Context, db *memoryStore) delivery.Result {
			c := newConsumer(db, eventID)
			c.batch.Run(ctx)
			return c.result(0)
		},
	}

	for name, test := range map[string]struct {
		arrange func(*memoryStore)
		context func(context.Context) (context.Context, context.CancelFunc)
		outcome delivery.Outcome
		err     error
	}{
		"stored":                  {arrange: withRow(store.Row{Digest: []byte("a"), Complete: true}), outcome: delivery.Replayed},
		"different payload":       {arrange: withRow(store.Row{Digest: []byte("b"), Complete: true}), outcome: delivery.Mismatch, err: errMismatch},
		"incomplete":              {arrange: withRow(store.Row{Digest: []byte("a")}), outcome: delivery.InFlight, err: store.ErrInFlight},
		"incomplete, and differs": {arrange: withRow(store.Row{Digest: []byte("b")}), outcome: delivery.Mismatch, err: errMismatch},
		"held":                    {arrange: held, outcome: delivery.InFlight, err: store.ErrInFlight},
		"held until the deadline": {arrange: held, context: expired, outcome: delivery.InFlight, err: context.DeadlineExceeded},
		"held until cancelled":    {arrange: held, context: cancelled, outcome: delivery.Failed, err: context.Canceled},
		"claim conflicts": {
			arrange: func(db *memoryStore) { db.failFirst(3, "claim", store.ErrRetryTx) },
			outcome: delivery.Executed,
		},
	} {
		for entryPoint, deliver := range entryPoints {
			t.Run(name+"/"+entryPoint, func(t *testing.T) {
				onVirtualTime(t, func(t *testing.T) {
					db := newMemoryStore()
					test.arrange(db)
					newContext := context.WithCancel
					if test.context != nil {
						newContext = test.context
					}
					ctx, cancel := newContext(t.Context())
					defer cancel()
					requireResult(t, deliver(ctx, db), test.outcome, test.err)
				})
			})
		}
	}
}
