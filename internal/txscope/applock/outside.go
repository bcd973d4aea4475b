package applock

import "sync"

// Lock locks a mutex outside a handler. It records the goroutine, so that the deliveries which this goroutine makes
// before unlocking can share the mutex.
func Lock(locker sync.Locker, goroutine int64) (unlock func()) {
	mutex, readOnly := mutexOf(locker)
	if unlock := lockRetained(mutex, goroutine); unlock != nil {
		return unlock
	}
	locker.Lock()
	if readOnly {
		return sync.OnceFunc(locker.Unlock)
	}
	mu.Lock()
	defer mu.Unlock()
	return newHold(mutex, goroutine).enterOutside()
}

// lockRetained shares a mutex that the goroutine's own open transaction retains from a joined call. Waiting for it
// would deadlock. It returns nil for any other mutex.
func lockRetained(mutex sync.Locker, goroutine int64) (unlock func()) {
	mu.Lock()
	defer mu.Unlock()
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
