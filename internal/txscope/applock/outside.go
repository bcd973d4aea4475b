package applock

import "sync"

// Lock locks a mutex outside a handler. It records the goroutine, so that the deliveries which this goroutine makes
// before unlocking can share the mutex.
func Lock(locker sync.Locker, goroutine int64) (unlock func()) {
	mutex, readOnly := mutexOf(locker)
	mu.Lock()
	defer mu.Unlock()
	if unlock := lockRetained(mutex, goroutine); unlock != nil {
		return unlock
	}
	w := &waiter{locker: locker, mutex: mutex, goroutine: goroutine}
	w.wait()
	if readOnly {
		return addReader(mutex, goroutine, locker.Unlock)
	}
	return newHold(mutex, goroutine).enterOutside()
}

// addReader records a read lock until the result is called, which also calls unlock.
func addReader(mutex sync.Locker, goroutine int64, unlock func()) (leave func()) {
	readers[mutex] = append(readers[mutex], goroutine)
	return sync.OnceFunc(func() {
		mu.Lock()
		defer mu.Unlock()
		removeOne(readers, mutex, goroutine)
		unlock()
	})
}

// lockRetained shares a mutex that the goroutine's own open transaction retains from a joined call. Waiting for it
// would deadlock. It returns nil for any other mutex.
func lockRetained(mutex sync.Locker, goroutine int64) (unlock func()) {
	for {
		h := holds[mutex]
		retainedForGoroutine := h != nil && h.owner == goroutine && !h.heldOutside
		if !retainedForGoroutine {
			return nil
		}
		if !h.usedByHandlers() {
			return h.enterOutside()
		}
		h.changed.Wait()
	}
}

// enterOutside starts the owner's critical section outside a handler.
func (h *hold) enterOutside() (leave func()) {
	h.heldOutside = true
	outsideSections.Add(1)
	return sync.OnceFunc(func() {
		mu.Lock()
		defer mu.Unlock()
		h.heldOutside = false
		outsideSections.Add(-1)
		h.unlockIfUnused()
	})
}

// HeldOutsideHandlers reports whether any goroutine holds a mutex from [Lock].
func HeldOutsideHandlers() bool { return outsideSections.Load() > 0 }
