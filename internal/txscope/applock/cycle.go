package applock

import "sync"

// Retaining mutexes makes a transaction hold several at once, in an order that the application never chose. This file
// finds the resulting deadlocks before a goroutine starts to wait, and aborts a transaction to break them, as a
// database does. Its functions are called with mu held.

// waiter is a goroutine that is waiting for a mutex.
type waiter struct {
	mutex     sync.Locker
	goroutine int64
	// shared reports that the goroutine wants a read lock, outside a handler.
	shared bool
	// done is closed when the wait ends. It is nil outside a handler.
	done chan struct{}
}

// register adds w to waiting until the result is called.
func (w *waiter) register() (unregister func()) {
	waiting[w.goroutine] = w
	return func() { delete(waiting, w.goroutine) }
}

// dependency is a waiter that must proceed before a mutex is unlocked.
type dependency struct {
	on *waiter
	// retainer is the transaction that keeps the mutex locked meanwhile. It is nil if a critical section does.
	retainer *Transaction
}

// dependencies returns the waiters that keep w's mutex locked.
func (w *waiter) dependencies() []dependency {
	var found []dependency
	add := func(goroutine int64, retainer *Transaction) {
		if other := waiting[goroutine]; other != nil {
			found = append(found, dependency{on: other, retainer: retainer})
		}
	}
	if !w.shared {
		for _, reader := range readers[w.mutex] {
			add(reader, nil)
		}
	}
	h := holds[w.mutex]
	if h == nil {
		return found
	}
	if h.heldOutside {
		add(h.owner, nil)
	}
	for _, s := range h.sections {
		add(s.goroutine, nil)
	}
	for _, t := range h.transactions {
		if t.aborted {
			continue
		}
		add(h.owner, t) // The caller of a joined call ends the transaction.
		for _, other := range t.acquiring {
			add(other.goroutine, t)
		}
	}
	return found
}

// findCycle returns a chain of dependencies that leads from w back to w, or nil. Among the dependencies on one waiter
// it prefers that of a critical section, which a rollback would not remove.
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

// breakCycles aborts one transaction of each cycle that w is part of. It releases mu meanwhile.
//
// It reports a deadlock if a cycle consists only of critical sections, as it would without any transaction.
func (w *waiter) breakCycles() (deadlocked bool) {
	for waiting[w.goroutine] == w {
		cycle := w.findCycle()
		if cycle == nil {
			return false
		}
		victim := chooseVictim(cycle)
		if victim == nil {
			return true
		}
		victim.abortOnce()
	}
	return false
}

// chooseVictim returns a transaction whose rollback breaks the cycle, or nil. It prefers one whose handler is waiting,
// because that call can report the cause. A caller that waits between its calls learns only that its transaction ended.
func chooseVictim(cycle []dependency) (victim *Transaction) {
	for _, d := range cycle {
		if d.retainer == nil {
			continue
		}
		victim = d.retainer
		if len(victim.acquiring) > 0 {
			break
		}
	}
	return victim
}
