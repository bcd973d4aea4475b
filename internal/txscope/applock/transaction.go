package applock

import (
	"maps"
	"slices"
	"sync"
)

// Transaction retains the mutexes that are locked during a database transaction. The zero value is ready to use.
type Transaction struct {
	ended    bool
	retained map[sync.Locker]*hold
	// acquiring has the mutexes that the transaction's goroutines are waiting for.
	acquiring map[sync.Locker]*waiter

	// abort is Request.Abort of the latest call of Lock.
	abort func()
	// aborted reports that the transaction was chosen to break a cycle.
	aborted bool
}

// Request describes a call of [Transaction.Lock].
type Request struct {
	Locker sync.Locker
	// Goroutine is the calling goroutine.
	Goroutine int64
	// Caller is the goroutine that called the delivery.
	Caller int64
	// Abort rolls the transaction back and ends it, to break a cycle. It may be called on any goroutine.
	Abort func()
	// CanUnwind reports that the goroutine can leave its critical sections if Lock fails.
	CanUnwind bool
}

// Lock starts a critical section, and retains the mutex until End.
//
// It returns false, without the mutex, if Request.CanUnwind is set and the goroutine is part of a cycle that lasts as
// long as its other critical sections. The transaction has then been aborted.
//
// A read lock takes its RWMutex exclusively: a retained read lock would deadlock with a later write lock.
func (t *Transaction) Lock(request Request) (unlock func(), locked bool) {
	mutex, readOnly := mutexOf(request.Locker)
	mu.Lock()
	defer mu.Unlock()
	if t.retained == nil {
		t.retained = make(map[sync.Locker]*hold)
		t.acquiring = make(map[sync.Locker]*waiter)
	}
	t.abort = request.Abort
	for t.acquiring[mutex] != nil {
		done := t.acquiring[mutex].done
		withoutGlobalMutex(func() { <-done })
	}
	h := t.retained[mutex]
	isNew := h == nil || holds[mutex] != h // After End, a hold lasts only as long as its critical sections.
	if isNew {
		h = t.acquire(mutex, request)
		if h == nil {
			return nil, false
		}
		t.retained[mutex] = h
		if !t.ended {
			h.transactions = append(h.transactions, t)
		}
	}
	unlock = h.enter(&section{transaction: t, goroutine: request.Goroutine, readOnly: readOnly})
	if isNew {
		// Those who wait for this mutex now depend on what the transaction's other goroutines are waiting for.
		for _, w := range t.waiters() {
			w.breakCycles(nil)
		}
	}
	return unlock, true
}

// acquire returns a hold on mutex, or nil if the goroutine must unwind. It shares the hold if the delivery's caller
// locked the mutex before the call, and otherwise waits for the mutex. It is called with mu held, and releases mu while
// it waits.
func (t *Transaction) acquire(mutex sync.Locker, request Request) *hold {
	existing := holds[mutex]
	heldByCaller := existing != nil && existing.heldOutside && existing.owner == request.Caller
	if heldByCaller {
		return existing
	}
	w := &waiter{
		locker:    mutex,
		mutex:     mutex,
		goroutine: request.Goroutine,
		caller:    request.Caller,
		canUnwind: request.CanUnwind,
		done:      make(chan struct{}),
	}
	t.acquiring[mutex] = w
	defer close(w.done)
	defer delete(t.acquiring, mutex)
	if !w.wait() {
		t.abortOnce()
		return nil
	}
	return newHold(mutex, request.Caller)
}

// waiters returns the transaction's goroutines that are waiting for a mutex. The caller holds mu.
func (t *Transaction) waiters() []*waiter { return slices.Collect(maps.Values(t.acquiring)) }

// abortOnce aborts the transaction. It is called with mu held, and releases mu meanwhile.
func (t *Transaction) abortOnce() {
	if t.aborted {
		return
	}
	t.aborted = true
	withoutGlobalMutex(t.abort)
}

// withoutGlobalMutex releases mu for the duration of wait, like sync.Cond.Wait.
func withoutGlobalMutex(wait func()) {
	mu.Unlock()
	defer mu.Lock()
	wait()
}

// LeaveSections ends the critical sections that a goroutine did not end while it was unwinding.
func (t *Transaction) LeaveSections(goroutine int64) {
	mu.Lock()
	defer mu.Unlock()
	for _, h := range t.retained {
		for _, s := range slices.Clone(h.sections) {
			if s.transaction == t && s.goroutine == goroutine {
				h.leave(s)
			}
		}
	}
}

// End unlocks the retained mutexes, each as soon as its critical sections have ended. It may be called repeatedly.
func (t *Transaction) End() {
	mu.Lock()
	defer mu.Unlock()
	if t.ended {
		return
	}
	t.ended = true
	for _, h := range t.retained {
		h.transactions = slices.DeleteFunc(h.transactions, func(other *Transaction) bool { return other == t })
		h.unlockIfUnused()
	}
}
