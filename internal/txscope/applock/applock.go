// Package applock holds an application's mutexes until a transaction ends. It imports only the standard library.
//
// A mutex is locked once, which creates a hold. Transactions and critical sections then share the hold, and the last
// of them unlocks the mutex. Goroutines are identified by their ID.
package applock

import (
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
)

var (
	// mu guards the maps below, and the fields of every hold and Transaction.
	mu    sync.Mutex
	holds = make(map[sync.Locker]*hold)
	// readers has the goroutines that hold a read lock on each mutex, outside handlers.
	readers = make(map[sync.Locker][]int64)
	// pendingWriters has the waiters that are locking each mutex exclusively.
	pendingWriters = make(map[sync.Locker][]*waiter)
	// waiting has the waiters that each goroutine is blocked by: itself, or the goroutines of a handler that it runs.
	waiting = make(map[int64][]*waiter)

	// outsideSections counts the critical sections outside handlers.
	outsideSections atomic.Int32
)

// hold is a locked mutex and its current users.
type hold struct {
	locker sync.Locker
	// owner is the goroutine that locked the mutex outside a handler, or that called the delivery. It is 0 if unknown.
	owner int64
	// heldOutside reports that the owner is in a critical section outside a handler.
	heldOutside bool
	// sections are the critical sections that are running inside handlers.
	sections []*section
	// waiting counts the critical sections inside handlers that have yet to start.
	waiting int
	// transactions are the open transactions that retain the hold.
	transactions []*Transaction
	// changed is signalled when a user of the hold releases it.
	changed sync.Cond
}

// section is a critical section inside a handler.
type section struct {
	transaction *Transaction
	goroutine   int64
	readOnly    bool
}

// newHold records a mutex that was just locked. The caller holds mu, as it does for every method of hold.
func newHold(locker sync.Locker, owner int64) *hold {
	h := &hold{locker: locker, owner: owner}
	h.changed.L = &mu
	holds[locker] = h
	return h
}

func (h *hold) usedByHandlers() bool { return len(h.sections) > 0 || h.waiting > 0 }

// unlockIfUnused wakes the goroutines that wait for the hold, and unlocks the mutex if no user remains.
func (h *hold) unlockIfUnused() {
	h.changed.Broadcast()
	inUse := h.heldOutside || len(h.transactions) > 0 || h.usedByHandlers()
	if inUse {
		return
	}
	delete(holds, h.locker)
	h.locker.Unlock()
}

// enter starts a critical section once no other goroutine is in a conflicting one.
func (h *hold) enter(own *section) (leave func()) {
	conflicts := func(other *section) bool {
		bothRead := own.readOnly && other.readOnly
		return other.goroutine != own.goroutine && !bothRead
	}
	h.waiting++
	for slices.ContainsFunc(h.sections, conflicts) {
		h.changed.Wait()
	}
	h.waiting--
	h.sections = append(h.sections, own)
	return func() {
		mu.Lock()
		defer mu.Unlock()
		h.leave(own)
	}
}

// leave ends a critical section, unless it has ended already.
func (h *hold) leave(own *section) {
	index := slices.Index(h.sections, own)
	if index < 0 {
		return
	}
	h.sections = slices.Delete(h.sections, index, index+1)
	h.unlockIfUnused()
}

var readLockerType = reflect.TypeOf(new(sync.RWMutex).RLocker())

// mutexOf returns the RWMutex of an RLocker, and any other locker unchanged.
func mutexOf(locker sync.Locker) (mutex sync.Locker, readOnly bool) {
	value := reflect.ValueOf(locker)
	if value.Type() != readLockerType {
		return locker, false
	}
	return value.Convert(reflect.TypeFor[*sync.RWMutex]()).Interface().(sync.Locker), true
}

// CanUnwrapReadLocker reports whether mutexOf finds the RWMutex of an RLocker. It panics if the types are unrelated.
func CanUnwrapReadLocker() bool {
	original := new(sync.RWMutex)
	mutex, readOnly := mutexOf(original.RLocker())
	return readOnly && mutex == sync.Locker(original)
}
