package sharedtx

import (
	"runtime"
	"sync"
	"sync/atomic"
	"unsafe"
	"weak"
)

// An orphan is a goroutine that was started in a subtransaction that has since been rolled back. If that was inside
// another subtransaction, the orphan is in the outer one from then on.

var orphans orphanRegistry

// orphanRegistry holds the label sets of orphans for as long as any goroutine has them.
type orphanRegistry struct {
	count atomic.Int32
	// causes maps a label set, as a weak.Pointer[byte], to the cause that Orphan returns.
	causes sync.Map
}

// add registers a label set. The first cause is kept, which is that of the innermost subtransaction.
func (r *orphanRegistry) add(labels unsafe.Pointer, cause any) {
	key := weak.Make((*byte)(labels))
	_, exists := r.causes.LoadOrStore(key, cause)
	if exists {
		return
	}
	r.count.Add(1)
	runtime.AddCleanup((*byte)(labels), r.remove, key)
}

func (r *orphanRegistry) remove(key weak.Pointer[byte]) {
	r.causes.Delete(key)
	r.count.Add(-1)
}

// cause returns the cause that was registered for a label set, or nil.
func (r *orphanRegistry) cause(labels unsafe.Pointer) any {
	if labels == nil {
		return nil
	}
	cause, _ := r.causes.Load(weak.Make((*byte)(labels)))
	return cause
}

// OrphanGoroutines turns the goroutines of s into orphans. Use it if the work of s is rolled back after Finish.
func (s *Subtx) OrphanGoroutines(cause any) {
	if s.labels != nil {
		orphans.add(s.labels, cause)
	}
}

// HasOrphans reports whether any goroutine may be an orphan.
func HasOrphans() bool { return orphans.count.Load() > 0 }

// Orphan returns the cause that was passed to FinishRolledBack or OrphanGoroutines if the calling goroutine is an
// orphan, and nil otherwise.
func Orphan() any {
	if !HasOrphans() {
		return nil
	}
	if cause := orphans.cause(goroutineLabels()); cause != nil {
		return cause
	}
	// A transaction that an orphan begins in an outer subtransaction replaces the orphan's labels until it ends.
	for sub := Current(); sub.isApplicationTransaction(); sub = sub.outer {
		if cause := orphans.cause(sub.loadPreviousLabels()); cause != nil {
			return cause
		}
	}
	return nil
}

// ClearOrphan turns the calling orphan into an ordinary goroutine of its current subtransaction, if it has one.
func ClearOrphan() {
	current := Current()
	setGoroutineLabels(current.labelsOrNil())

	// Keep Leave from restoring the orphan's labels when a transaction that the orphan began ends.
	goroutines.mu.Lock()
	defer goroutines.mu.Unlock()
	for sub := current; sub.isApplicationTransaction(); sub = sub.outer {
		if orphans.cause(sub.previousLabels) != nil {
			sub.previousLabels = sub.outer.orRunningOuter().labelsOrNil()
		}
	}
}

// labelsOrNil returns the labels of the goroutines in s, or nil if s is nil.
func (s *Subtx) labelsOrNil() unsafe.Pointer {
	if s == nil {
		return nil
	}
	return s.labels
}
