package sharedtx

import (
	"context"
	"runtime/pprof"
	"sync"
	"unsafe"
)

// A goroutine is in the part that it has begun, or that it was started in. The runtime hands a goroutine's profiler
// labels on to those that it starts, and each part that a goroutine enters is a set of labels of its own: the address
// says which one.

// goroutines knows the parts by the labels of the goroutines in them.
var goroutines = struct {
	mu    sync.RWMutex
	parts map[unsafe.Pointer]*Subtx
}{parts: make(map[unsafe.Pointer]*Subtx)}

// profileLabel is what profiles show.
var profileLabel = pprof.Labels("idempotency", "handler")

// Current is the part that this goroutine is in, or nil.
func Current() *Subtx {
	labels := goroutineLabels()
	if labels == nil {
		return nil
	}
	goroutines.mu.RLock()
	p := goroutines.parts[labels]
	goroutines.mu.RUnlock()
	return p.orRunningOuter()
}

// orRunningOuter returns p, or if that has ended the nearest part that was entered before and has not. Both may be nil.
func (p *Subtx) orRunningOuter() *Subtx {
	for p != nil && p.ended.Load() {
		p = p.outer
	}
	return p
}

// entered reports whether a goroutine that is in p is in other too.
func (p *Subtx) entered(other *Subtx) bool {
	return p != nil && (p == other || p.outer.entered(other))
}

// Enter puts this goroutine into p, and all that it starts until it leaves. Whoever goes back to the labels of the
// context stays in p.
func (p *Subtx) Enter(ctx context.Context) context.Context {
	if p.SkipLabels {
		return ctx
	}
	p.previousLabels = goroutineLabels()
	if outer := Current(); outer != nil && outer.t == p.t {
		p.outer = outer
	}
	ctx = pprof.WithLabels(ctx, profileLabel)
	pprof.SetGoroutineLabels(ctx)
	p.labels = goroutineLabels()
	if p.labels == nil {
		return ctx
	}
	goroutines.mu.Lock()
	defer goroutines.mu.Unlock()
	goroutines.parts[p.labels] = p
	for outer := p.outer; outer != nil; outer = outer.outer {
		outer.innerLabels = append(outer.innerLabels, p.labels)
	}
	return ctx
}

// Leave gives this goroutine back the labels that it had.
func (p *Subtx) Leave() {
	if Current().entered(p) {
		setGoroutineLabels(p.loadPreviousLabels())
	}
}

func (p *Subtx) loadPreviousLabels() unsafe.Pointer {
	goroutines.mu.RLock()
	defer goroutines.mu.RUnlock()
	return p.previousLabels
}

// Suspend takes this goroutine out of all parts, until it calls back.
func Suspend() (back func()) {
	before := goroutineLabels()
	setGoroutineLabels(nil)
	return func() { setGoroutineLabels(before) }
}

// Finish leaves the goroutines in p to the part that was entered before, or on their own. If p was rolled back, by is
// not nil, and they become orphans.
func (p *Subtx) Finish(by any) {
	if p.labels == nil {
		p.ended.Store(true)
		return
	}
	goroutines.mu.Lock()
	defer goroutines.mu.Unlock()
	inner := p.innerLabels
	p.innerLabels = nil
	if by != nil {
		orphans.add(p.labels, by)
		for _, labels := range inner {
			orphans.add(labels, by)
		}
	}
	p.ended.Store(true) // Only now, so that no goroutine leaves p before it is an orphan.
	if p.outer != nil {
		goroutines.parts[p.labels] = p.outer
		return
	}
	delete(goroutines.parts, p.labels)
	for _, labels := range inner {
		delete(goroutines.parts, labels)
	}
}
