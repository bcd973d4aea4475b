package applock

import (
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// lastGoroutine numbers the goroutines of all tests, because the package's state is global.
var lastGoroutine atomic.Int64

// delivery is a transaction and the goroutine that runs its handler.
type delivery struct {
	locks     Transaction
	goroutine int64
	aborted   atomic.Bool
}

func newDelivery() *delivery { return &delivery{goroutine: lastGoroutine.Add(1)} }

// lock locks on the handler's goroutine. It returns nil if the handler must unwind.
func (d *delivery) lock(locker sync.Locker) (unlock func()) {
	unlock, _ = d.locks.Lock(Request{Locker: locker, Goroutine: d.goroutine, Caller: d.goroutine, Abort: d.abort, CanUnwind: true})
	return unlock
}

// touchOn locks and unlocks on a goroutine that the handler started.
func (d *delivery) touchOn(goroutine, caller int64, locker sync.Locker) {
	unlock, _ := d.locks.Lock(Request{Locker: locker, Goroutine: goroutine, Caller: caller, Abort: d.abort})
	unlock()
}

func (d *delivery) abort() {
	d.aborted.Store(true)
	d.locks.End()
}

// scenario runs the goroutines of a test in a fixed order.
type scenario struct {
	t       *testing.T
	started int
	done    atomic.Int32
}

// start runs fn concurrently.
func (s *scenario) start(fn func()) {
	s.started++
	go func() {
		defer s.done.Add(1)
		fn()
	}()
}

// startUntilBlocked is start, and returns once the goroutine waits for a mutex.
func (s *scenario) startUntilBlocked(goroutine int64, fn func()) {
	s.t.Helper()
	s.start(fn)
	s.await("the goroutine to block", func() bool {
		mu.Lock()
		defer mu.Unlock()
		return len(waiting[goroutine]) > 0
	})
}

func (s *scenario) finish() {
	s.t.Helper()
	s.await("the deadlock to end", func() bool { return int(s.done.Load()) == s.started })
}

func (s *scenario) await(what string, ok func() bool) {
	s.t.Helper()
	for deadline := time.Now().Add(30 * time.Second); !ok(); runtime.Gosched() {
		if time.Now().After(deadline) {
			s.t.Fatalf("timed out waiting for %s", what)
		}
	}
}

func TestVictimIsATransactionWhoseRollbackReleasesItsMutex(t *testing.T) {
	t.Parallel()
	for name, lockA := range map[string]func(*delivery, sync.Locker) (unlock func(), caller int64){
		"in the handler":      func(d *delivery, a sync.Locker) (func(), int64) { return d.lock(a), 0 },
		"before the delivery": func(d *delivery, a sync.Locker) (func(), int64) { return Lock(a, d.goroutine), d.goroutine },
	} {
		s := &scenario{t: t}
		var a, b sync.Mutex
		using := newDelivery()
		retaining := newDelivery()
		unlockA, caller := lockA(using, &a)
		retaining.lock(&b)()
		s.startUntilBlocked(retaining.goroutine, func() { retaining.lock(&a)() })
		s.start(func() {
			using.touchOn(lastGoroutine.Add(1), caller, &b)
			unlockA()
			using.locks.End()
		})
		s.finish()
		if using.aborted.Load() || !retaining.aborted.Load() {
			t.Errorf("%s: the wrong transaction was aborted", name)
		}
	}
}

func TestCycleThroughAPendingWriterIsFound(t *testing.T) {
	t.Parallel()
	s := &scenario{t: t}
	var first, last sync.Mutex
	var shared sync.RWMutex
	d := newDelivery()
	d.lock(&last)()
	nest := func(outer, inner sync.Locker) {
		goroutine := lastGoroutine.Add(1)
		unlock := Lock(outer, goroutine)
		s.startUntilBlocked(goroutine, func() {
			defer unlock()
			Lock(inner, goroutine)()
		})
	}
	nest(shared.RLocker(), &last)
	nest(new(sync.Mutex), &shared)
	s.await("the writer to block readers", func() bool {
		if shared.TryRLock() {
			shared.RUnlock()
			return false
		}
		return true
	})
	nest(&first, shared.RLocker())
	s.start(func() { d.lock(&first)() })
	s.finish()
	if !d.aborted.Load() {
		t.Error("the transaction was not aborted")
	}
}

// Nested read locks cannot deadlock outside handlers, but a handler takes them exclusively.
func TestWaitingHandlerIsUnwoundForCodeOutsideHandlers(t *testing.T) {
	t.Parallel()
	s := &scenario{t: t}
	var a, b sync.RWMutex
	d := newDelivery()
	outside := lastGoroutine.Add(1)
	d.lock(a.RLocker())
	unlockB := Lock(b.RLocker(), outside)
	s.startUntilBlocked(d.goroutine, func() {
		if d.lock(b.RLocker()) != nil || !d.aborted.Load() {
			t.Error("the handler was not aborted and unwound")
		}
		d.locks.LeaveSections(d.goroutine)
	})
	s.start(func() {
		Lock(a.RLocker(), outside)()
		unlockB()
		Lock(&b, outside)() // The cancelled wait must not keep it.
	})
	s.finish()
}

func TestWaitWithoutACycleAbortsNothing(t *testing.T) {
	t.Parallel()
	s := &scenario{t: t}
	var a, b sync.Mutex
	deliveries := []*delivery{newDelivery(), newDelivery(), newDelivery()}
	deliveries[0].lock(&a)()
	deliveries[1].lock(&b)()
	for i, locker := range []sync.Locker{&a, &b} {
		d := deliveries[i+1]
		s.startUntilBlocked(d.goroutine, func() {
			d.lock(locker)()
			d.locks.End()
		})
	}
	deliveries[0].locks.End()
	s.finish()
	for i, d := range deliveries {
		if d.aborted.Load() {
			t.Errorf("transaction %d was aborted", i)
		}
	}
}
