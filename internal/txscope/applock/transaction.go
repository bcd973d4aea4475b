package applock

import "sync"

// Transaction retains the mutexes that are locked during a database transaction. The zero value is ready to use.
type Transaction struct {
	ended    bool
	retained map[sync.Locker]*hold
	// acquiring has a channel for each mutex that a goroutine is waiting for. It is closed when the wait ends.
	acquiring map[sync.Locker]chan struct{}
}

// Lock starts a critical section on goroutine, and retains the mutex until End. caller is the goroutine that called the
// delivery.
//
// A read lock takes its RWMutex exclusively: a retained read lock would deadlock with a later write lock.
func (t *Transaction) Lock(locker sync.Locker, goroutine, caller int64) (unlock func()) {
	mutex, readOnly := mutexOf(locker)
	mu.Lock()
	defer mu.Unlock()
	if t.retained == nil {
		t.retained = make(map[sync.Locker]*hold)
		t.acquiring = make(map[sync.Locker]chan struct{})
	}
	for t.acquiring[mutex] != nil {
		acquired := t.acquiring[mutex]
		withoutGlobalMutex(func() { <-acquired })
	}
	h := t.retained[mutex]
	if h == nil || holds[mutex] != h { // After End, a hold lasts only as long as its critical sections.
		h = t.acquire(mutex, caller)
		t.retained[mutex] = h
		if !t.ended {
			h.transactions++
		}
	}
	return h.enter(section{goroutine: goroutine, readOnly: readOnly})
}

// acquire returns a hold on mutex. It shares the hold if the goroutine caller locked the mutex before it called the
// delivery, and otherwise waits for the mutex. It is called with mu held, and releases mu while it waits.
func (t *Transaction) acquire(mutex sync.Locker, caller int64) *hold {
	existing := holds[mutex]
	heldByCaller := existing != nil && existing.heldOutside && existing.owner == caller
	if heldByCaller {
		return existing
	}
	acquired := make(chan struct{})
	t.acquiring[mutex] = acquired
	defer close(acquired)
	defer delete(t.acquiring, mutex)
	withoutGlobalMutex(mutex.Lock)
	return newHold(mutex, caller)
}

// withoutGlobalMutex releases mu for the duration of wait, like sync.Cond.Wait.
func withoutGlobalMutex(wait func()) {
	mu.Unlock()
	defer mu.Lock()
	wait()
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
		h.transactions--
		h.unlockIfUnused()
	}
}
