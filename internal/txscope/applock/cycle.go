package applock

import (
	"slices"
	"sync"
)

// Retaining mutexes makes a transaction hold several at once, in an order that the application never chose. This file
// finds the resulting deadlocks before a goroutine starts to wait, and fails a delivery to break them, as a database
// does. Its functions are called with mu held.

// waiter is a goroutine that is waiting for a mutex.
type waiter struct {
	locker    sync.Locker
	goroutine int64
	// mutex is locker, or its RWMutex if locker is a read lock.
	mutex sync.Locker

	// The other fields are set only inside a handler.

	// caller is the goroutine that called the delivery, or 0.
	caller    int64
	canUnwind bool
	// cancelled reports that the goroutine must unwind instead of taking the mutex.
	cancelled bool
	// changed is signalled when the wait is cancelled, or the mutex has been locked.
	changed sync.Cond
	// done is closed when the wait ends.
	done chan struct{}
}

// wait locks w.locker, unless the wait is cancelled to break a cycle. It releases mu meanwhile.
func (w *waiter) wait() (locked bool) {
	w.changed.L = &mu
	defer w.blocks(w.goroutine)()
	if w.caller != 0 && w.caller != w.goroutine {
		defer w.blocks(w.caller)()
	}
	w.breakCycles(w)
	if w.cancelled {
		return false
	}
	if !w.isInterruptible() {
		w.lock()
		return true
	}
	if w.locker.(interface{ TryLock() bool }).TryLock() {
		return true
	}

	// A mutex has no way to cancel Lock, so another goroutine waits for it.
	go func() {
		mu.Lock()
		defer mu.Unlock()
		w.lock()
		if w.cancelled {
			w.locker.Unlock()
			return
		}
		locked = true
		w.changed.Signal()
	}()
	for !locked && !w.cancelled {
		w.changed.Wait()
	}
	return locked
}

// blocks records that a goroutine cannot proceed before w, until the result is called.
func (w *waiter) blocks(goroutine int64) (unblock func()) {
	waiting[goroutine] = append(waiting[goroutine], w)
	return func() { removeOne(waiting, goroutine, w) }
}

func (w *waiter) isReader() bool { return w.locker != w.mutex }

// isInterruptible reports whether the wait can be cancelled after it has begun. Other lockers than those of package sync
// may depend on the goroutine that locks them.
func (w *waiter) isInterruptible() bool {
	switch mutex := w.locker.(type) {
	case *sync.Mutex:
		return w.canUnwind && mutex != nil
	case *sync.RWMutex:
		return w.canUnwind && mutex != nil
	}
	return false
}

// lock locks w.locker, and releases mu meanwhile.
func (w *waiter) lock() {
	if !w.isReader() {
		pendingWriters[w.mutex] = append(pendingWriters[w.mutex], w)
		defer removeOne(pendingWriters, w.mutex, w)
	}
	withoutGlobalMutex(w.locker.Lock)
}

// removeOne removes one occurrence of value from the list of key, and the key with its last value.
func removeOne[K, V comparable](lists map[K][]V, key K, value V) {
	index := slices.Index(lists[key], value)
	lists[key] = slices.Delete(lists[key], index, index+1)
	if len(lists[key]) == 0 {
		delete(lists, key)
	}
}

// dependency is a waiter that must proceed before a mutex is unlocked.
type dependency struct {
	on *waiter
	// retainer is the transaction that keeps the mutex locked meanwhile. It is nil if a critical section does.
	retainer *Transaction
	// inUse reports that a critical section would keep the mutex locked after the retainer's rollback.
	inUse bool
}

// dependencies returns the waiters that keep w's mutex locked, starting with those in a critical section.
func (w *waiter) dependencies() []dependency {
	var found []dependency
	add := func(waiters []*waiter, kind dependency) {
		for _, other := range waiters {
			if !other.cancelled {
				kind.on = other
				found = append(found, kind)
			}
		}
	}
	// A reader waits for other readers too, once a writer does.
	if !w.isReader() || len(pendingWriters[w.mutex]) > 0 {
		for _, reader := range readers[w.mutex] {
			add(waiting[reader], dependency{})
		}
	}
	h := holds[w.mutex]
	if h == nil {
		return found
	}
	if h.heldOutside {
		add(waiting[h.owner], dependency{})
	}
	for _, s := range h.sections {
		add(waiting[s.goroutine], dependency{})
		if s.transaction.aborted { // The section may be waiting for the handler's other goroutines.
			add(s.transaction.waiters(), dependency{})
		}
	}
	for _, t := range h.transactions {
		if !t.aborted {
			retained := dependency{retainer: t, inUse: h.heldOutside || len(h.sections) > 0}
			add(t.waiters(), retained)
			add(waiting[h.owner], retained) // That goroutine ends the transaction.
		}
	}
	return found
}

// findCycle returns a chain of dependencies that leads from w back to w, starting with the last, or nil.
func (w *waiter) findCycle() []dependency {
	visited := make(map[*waiter]bool)
	var search func(from *waiter) []dependency
	search = func(from *waiter) []dependency {
		for _, next := range from.dependencies() {
			if next.on == w {
				return []dependency{next}
			}
			if visited[next.on] {
				continue
			}
			visited[next.on] = true
			if rest := search(next.on); rest != nil {
				return append(rest, next)
			}
		}
		return nil
	}
	return search(w)
}

// breakCycles fails one delivery of each cycle that w is part of. It releases mu meanwhile. self is the calling
// goroutine's waiter, or nil.
//
// A cycle remains only if all of its mutexes are in use, and none of its goroutines can unwind.
func (w *waiter) breakCycles(self *waiter) {
	for slices.Contains(waiting[w.goroutine], w) {
		cycle := w.findCycle()
		if victim := chooseRetainer(cycle); victim != nil {
			victim.abortOnce()
			continue
		}
		index := slices.IndexFunc(cycle, func(d dependency) bool { return d.on.isInterruptible() || d.on == self && self.canUnwind })
		if index < 0 {
			return
		}
		cycle[index].on.cancelled = true
		cycle[index].on.changed.Signal()
	}
}

// chooseRetainer returns the transaction whose rollback is most likely to break the cycle, or nil. It prefers one whose
// handler is waiting, because that call can report the cause. A caller that waits between its calls learns only that
// its transaction has ended.
func chooseRetainer(cycle []dependency) *Transaction {
	preferences := []func(dependency) bool{
		func(d dependency) bool { return !d.inUse && len(d.retainer.acquiring) > 0 },
		func(d dependency) bool { return !d.inUse },
		func(dependency) bool { return true },
	}
	for _, suits := range preferences {
		for _, d := range cycle {
			if d.retainer != nil && suits(d) {
				return d.retainer
			}
		}
	}
	return nil
}
