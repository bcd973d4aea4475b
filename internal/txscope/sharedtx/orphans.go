package sharedtx

import (
	"runtime"
	"sync"
	"sync/atomic"
	"unsafe"
	"weak"
)

// An orphan is a goroutine that was started in a part that has been rolled back. If that part was inside another, the
// orphan is in the outer part from then on.

// orphans knows the labels of orphans, for as long as a goroutine has them.
var orphans orphanRegistry

type orphanRegistry struct {
	count  atomic.Int32
	causes sync.Map // by labels, as a weak.Pointer[byte]
}

// add keeps the first cause, which is that of the innermost part.
func (f *orphanRegistry) add(labels unsafe.Pointer, by any) {
	known := weak.Make((*byte)(labels))
	if _, exists := f.causes.LoadOrStore(known, by); exists {
		return
	}
	f.count.Add(1)
	runtime.AddCleanup((*byte)(labels), func(known weak.Pointer[byte]) {
		f.causes.Delete(known)
		f.count.Add(-1)
	}, known)
}

func (f *orphanRegistry) cause(labels unsafe.Pointer) any {
	if labels == nil {
		return nil
	}
	by, _ := f.causes.Load(weak.Make((*byte)(labels)))
	return by
}

// OrphanGoroutines makes orphans of the goroutines of a finished part, whose work has been rolled back since.
func (p *Subtx) OrphanGoroutines(by any) {
	if p.labels != nil {
		orphans.add(p.labels, by)
	}
}

// HasOrphans reports whether there may be any.
func HasOrphans() bool { return orphans.count.Load() > 0 }

// Orphan returns the argument of Finish if this goroutine is an orphan, or nil.
func Orphan() any {
	if !HasOrphans() {
		return nil
	}
	if by := orphans.cause(goroutineLabels()); by != nil {
		return by
	}
	// A transaction that an orphan begins in an outer part replaces the orphan's labels until it ends.
	for p := Current(); p.isApplicationTransaction(); p = p.outer {
		if by := orphans.cause(p.loadPreviousLabels()); by != nil {
			return by
		}
	}
	return nil
}

// Detach makes an orphan an ordinary goroutine of the part that it is in, if it is in any.
func Detach() {
	here := Current()
	setGoroutineLabels(here.labelsOrNil())
	goroutines.mu.Lock()
	defer goroutines.mu.Unlock()
	for p := here; p.isApplicationTransaction(); p = p.outer {
		if orphans.cause(p.previousLabels) != nil {
			p.previousLabels = p.outer.orRunningOuter().labelsOrNil()
		}
	}
}

// isApplicationTransaction reports whether p is a transaction that a handler's code has begun. p may be nil.
func (p *Subtx) isApplicationTransaction() bool {
	return p != nil && p.parent != nil && !p.isHandler
}

// labelsOrNil returns the labels of the goroutines in p, which may be nil.
func (p *Subtx) labelsOrNil() unsafe.Pointer {
	if p == nil {
		return nil
	}
	return p.labels
}
