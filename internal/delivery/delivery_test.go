package delivery_test

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/verdict"
)

const eventID = "evt_1"

var (
	errHandler  = errors.New("handler failed")
	errMismatch = verdict.ErrDigestMismatch
	errPanic    = errors.New("handler panicked")
)

// handler takes a second, and writes one effect.
type handler struct {
	payload string
	err     error
}

var succeeds = handler{payload: "a"}

func (h handler) Handle(tx store.Tx) (store.Response, error) {
	time.Sleep(time.Second)
	write(tx, eventID)
	if errors.Is(h.err, errPanic) {
		panic(h.err)
	}
	return store.Response{Status: 201, Header: map[string][]string{"A": {"a"}}, Body: []byte("a")}, h.err
}

func (h handler) CheckDigest(stored store.Row) error { return checkDigest([]byte(h.payload), stored) }

func checkDigest(digest []byte, stored store.Row) error {
	if string(digest) != string(stored.Digest) {
		return errMismatch
	}
	return nil
}

// process is what the deliveries of one process share.
type process struct {
	db   *memoryStore
	gate delivery.Gate
}

func newProcess() *process { return &process{db: newMemoryStore()} }

func (p *process) newDelivery(h handler, wait time.Duration) *delivery.Delivery {
	return &delivery.Delivery{
		Key:      store.Key{EventID: eventID},
		Digest:   []byte(h.payload),
		Beginner: p.db,
		Handler:  h,
		Wait:     wait,
		Began:    time.Now(),
		Queue:    delivery.Queue{Gate: &p.gate, Pool: p.db, Concurrency: 4},
	}
}

func (p *process) deliver(ctx context.Context, h handler, wait time.Duration) delivery.Result {
	return p.newDelivery(h, wait).Run(ctx)
}

// onVirtualTime runs a parallel test in a synctest bubble.
func onVirtualTime(t *testing.T, test func(t *testing.T)) {
	t.Helper()
	t.Parallel()
	synctest.Test(t, test)
}

func requireResult(t *testing.T, got delivery.Result, outcome delivery.Outcome, err error) {
	t.Helper()
	if got.Outcome != outcome || !errors.Is(got.Err, err) {
		t.Errorf("got %v with error %v, want %v with error %v", got.Outcome, got.Err, outcome, err)
	}
}

func TestDuplicateIsReplayed(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		p := newProcess()
		for _, want := range []delivery.Outcome{delivery.Executed, delivery.Replayed} {
			d := p.newDelivery(succeeds, 0)
			requireResult(t, d.Run(t.Context()), want, nil)
			if status := d.Response().Status; status != 201 {
				t.Errorf("%v: got status %d, want 201", want, status)
			}
		}
		requireResult(t, p.deliver(t.Context(), handler{payload: "b"}, 0), delivery.Mismatch, errMismatch)
		p.db.requireEffects(t, eventID)
	})
}

func TestFailedDeliveryLeavesTheKeyFree(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		p := newProcess()
		requireResult(t, p.deliver(t.Context(), handler{payload: "a", err: errHandler}, 0), delivery.Failed, errHandler)
		requireResult(t, p.deliver(t.Context(), succeeds, 0), delivery.Executed, nil)
		p.db.requireEffects(t, eventID)
	})
}

func TestSameKeyInTwoDatabasesDoesNotWait(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		p := newProcess()
		var first sync.WaitGroup
		first.Go(func() { p.deliver(t.Context(), succeeds, 0) })
		synctest.Wait()
		time.Sleep(100 * time.Millisecond)
		p.db = newMemoryStore()
		requireResult(t, p.deliver(t.Context(), succeeds, 0), delivery.Executed, nil)
		first.Wait()
		p.db.requireEffects(t, eventID)
	})
}

// In a burst of duplicates from two processes, one handler runs, and waiting holds no connection.
func TestBurstOfDuplicatesWaits(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		db := newMemoryStore()
		processes := []*process{{db: db}, {db: db}}
		var burst sync.WaitGroup
		burst.Go(func() { requireResult(t, processes[0].deliver(t.Context(), succeeds, 0), delivery.Executed, nil) })
		time.Sleep(10 * time.Millisecond)
		for i := range 50 {
			p := processes[i%2]
			if i%5 != 4 {
				burst.Go(func() { requireResult(t, p.deliver(t.Context(), succeeds, 5*time.Second), delivery.Replayed, nil) })
				continue
			}
			burst.Go(func() {
				d := p.newDelivery(succeeds, 100*time.Millisecond)
				requireResult(t, d.Run(t.Context()), delivery.InFlight, store.ErrInFlight)
				if waited := d.Progress().Waited; waited < 50*time.Millisecond {
					t.Errorf("delivery %d waited %v, want most of 100ms", i, waited)
				}
			})
		}
		time.Sleep(500 * time.Millisecond)
		synctest.Wait()
		db.mu.Lock()
		if db.open > 2 {
			t.Errorf("got %d open transactions, want the holder's and at most one more", db.open)
		}
		db.mu.Unlock()
		burst.Wait()
		db.requireEffects(t, eventID)
	})
}

func TestClaimRetries(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		claimErr   error
		failures   int
		handlerErr error

		wantErr          error
		wantTransactions int
	}{
		"conflict that ends":      {claimErr: store.ErrRetryTx, failures: 2, wantTransactions: 3},
		"conflict that persists":  {claimErr: store.ErrRetryTx, failures: 99, wantErr: store.ErrRetryTx, wantTransactions: 4},
		"other error":             {claimErr: errMissingTable, failures: 99, wantErr: errMissingTable, wantTransactions: 1},
		"conflict in the handler": {handlerErr: store.ErrRetryTx, wantErr: store.ErrRetryTx, wantTransactions: 1},
	} {
		t.Run(name, func(t *testing.T) {
			onVirtualTime(t, func(t *testing.T) {
				p := newProcess()
				p.db.failFirst(test.failures, "claim", test.claimErr)
				result := p.deliver(t.Context(), handler{payload: "a", err: test.handlerErr}, 0)
				if !errors.Is(result.Err, test.wantErr) || p.db.begun != test.wantTransactions {
					t.Errorf("got error %v after %d transactions, want %v after %d", result.Err, p.db.begun, test.wantErr, test.wantTransactions)
				}
			})
		})
	}
}

func TestLostCommitAndPanicLeaveNothing(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		p := newProcess()
		p.db.failFirst(1, "commit", store.ErrOutcomeUnknown)
		requireResult(t, p.deliver(t.Context(), succeeds, 0), delivery.Failed, store.ErrOutcomeUnknown)
		requirePanic(t, func() { p.deliver(t.Context(), handler{payload: "a", err: errPanic}, 0) })
		p.db.requireEffects(t)
		requireResult(t, p.deliver(t.Context(), succeeds, 0), delivery.Executed, nil)
		p.db.requireEffects(t, eventID)
	})
}

func requirePanic(t *testing.T, fn func()) {
	t.Helper()
	defer func() {
		if recover() == nil {
			t.Error("got no panic, want the handler's")
		}
	}()
	fn()
}

func TestReplayNeverClaims(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		p := newProcess()
		replay := func() delivery.Result { return p.newDelivery(succeeds, 0).Replay(t.Context()) }
		requireResult(t, replay(), delivery.NotFound, store.ErrKeyNotFound)
		p.db.holdFor(eventID, time.Second)
		requireResult(t, replay(), delivery.InFlight, store.ErrInFlight)
		time.Sleep(2 * time.Second)
		if len(p.db.claims) != 0 {
			t.Errorf("got claims %v, want none", p.db.claims)
		}
		p.deliver(t.Context(), succeeds, 0)
		requireResult(t, replay(), delivery.Replayed, nil)
		p.db.requireEffects(t, eventID)
	})
}

func TestBeforeRunsOutsideTheTransactionForAFreshEventOnly(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		p := newProcess()
		calls := 0
		deliver := func() delivery.Result {
			d := p.newDelivery(succeeds, time.Second)
			d.Before = func(ctx context.Context) (context.Context, error) {
				calls++
				p.db.requireEffects(t)
				time.Sleep(time.Minute)
				p.db.holdFor(eventID, 500*time.Millisecond) // The wait starts over, so the delivery outlasts this.
				return ctx, nil
			}
			return d.Run(t.Context())
		}
		requireResult(t, deliver(), delivery.Executed, nil)
		requireResult(t, deliver(), delivery.Replayed, nil)
		if calls != 1 {
			t.Errorf("Before ran %d times, want 1", calls)
		}
	})
}

// No transaction holds the key while Before runs, so only the queue can stop a duplicate that does not wait.
func TestDuplicateIsInFlightWhileBeforeRuns(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		p := newProcess()
		first := p.newDelivery(succeeds, 0)
		first.Before = func(ctx context.Context) (context.Context, error) {
			requireResult(t, p.deliver(ctx, succeeds, 0), delivery.InFlight, store.ErrInFlight)
			return ctx, nil
		}
		requireResult(t, first.Run(t.Context()), delivery.Executed, nil)
		p.db.requireEffects(t, eventID)
	})
}

// A delivery that waits in the queue, rather than for the database, also leaves when its context ends.
func TestDeadlineEndsAWaitInTheQueue(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		p := newProcess()
		var holder sync.WaitGroup
		holder.Go(func() { p.deliver(t.Context(), succeeds, 0) })
		time.Sleep(100 * time.Millisecond)
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		requireResult(t, p.deliver(ctx, succeeds, time.Minute), delivery.InFlight, context.DeadlineExceeded)
		holder.Wait()
		p.db.requireEffects(t, eventID)
	})
}
