package txpool

import (
	"context"
	"runtime"
	"runtime/pprof"
	"sync"
	"sync/atomic"
	"unsafe"
	"weak"
)

// A goroutine is in the part that it has begun, or that it was started in. The runtime hands a goroutine's profiler
// labels on to those that it starts, and each part that a goroutine enters is a set of labels of its own: the address
// says which one.

// goroutines knows the parts by the labels of the goroutines in them.
var goroutines = struct {
	mu    sync.RWMutex
	parts map[unsafe.Pointer]*Part
}{parts: make(map[unsafe.Pointer]*Part)}

// label is what profiles show.
var label = pprof.Labels("idempotency", "handler")

// Here is the part that this goroutine is in, or nil.
func Here() *Part {
	labels := goroutineLabels()
	if labels == nil {
		return nil
	}
	goroutines.mu.RLock()
	p := goroutines.parts[labels]
	goroutines.mu.RUnlock()
	for p != nil && p.over.Load() {
		p = p.outer
	}
	return p
}

// entered reports whether a goroutine that is in p is in other too.
func (p *Part) entered(other *Part) bool {
	return p != nil && (p == other || p.outer.entered(other))
}

// Enter puts this goroutine into p, and all that it starts until it leaves. Whoever goes back to the labels of the
// context stays in p.
func (p *Part) Enter(ctx context.Context) context.Context {
	if p.Unlabelled {
		return ctx
	}
	p.before = goroutineLabels()
	if outer := Here(); outer != nil && outer.t == p.t {
		p.outer = outer
	}
	ctx = pprof.WithLabels(ctx, label)
	pprof.SetGoroutineLabels(ctx)
	p.labels = goroutineLabels()
	if p.labels == nil {
		return ctx
	}
	goroutines.mu.Lock()
	defer goroutines.mu.Unlock()
	goroutines.parts[p.labels] = p
	if p.outer != nil {
		outermost := p.outer
		for outermost.outer != nil {
			outermost = outermost.outer
		}
		outermost.inner = append(outermost.inner, p.labels)
	}
	return ctx
}

// Leave gives this goroutine back the labels that it had.
func (p *Part) Leave() {
	if Here().entered(p) {
		setGoroutineLabels(p.before)
	}
}

// StepOut takes this goroutine out of all parts, until it calls back.
func StepOut() (back func()) {
	before := goroutineLabels()
	setGoroutineLabels(nil)
	return func() { setGoroutineLabels(before) }
}

// Finish leaves the goroutines in p to the part that was entered before, or on their own. If what p has done was
// undone, they are orphans then, and by says whose.
func (p *Part) Finish(by any) {
	p.over.Store(true)
	if p.labels == nil {
		return
	}
	goroutines.mu.Lock()
	defer goroutines.mu.Unlock()
	if p.outer != nil {
		goroutines.parts[p.labels] = p.outer
		return
	}
	for _, labels := range append(p.inner, p.labels) {
		delete(goroutines.parts, labels)
		if by != nil {
			orphans.add(labels, by)
		}
	}
	p.inner = nil
}

// orphans are the goroutines whose part was undone, for as long as one of them lives.
var orphans family

type family struct {
	count atomic.Int32
	by    sync.Map // by labels, as a weak.Pointer[byte]
}

func (f *family) add(labels unsafe.Pointer, by any) {
	known := weak.Make((*byte)(labels))
	f.by.Store(known, by)
	f.count.Add(1)
	runtime.AddCleanup((*byte)(labels), func(known weak.Pointer[byte]) {
		f.by.Delete(known)
		f.count.Add(-1)
	}, known)
}

// Orphans reports whether there may be any.
func Orphans() bool { return orphans.count.Load() > 0 }

// Orphan returns the argument of Finish if this goroutine's part was rolled back, or nil.
func Orphan() any {
	labels := goroutineLabels()
	if labels == nil || !Orphans() {
		return nil
	}
	by, _ := orphans.by.Load(weak.Make((*byte)(labels)))
	return by
}

// Detach takes this goroutine out of all parts for good.
func Detach() { setGoroutineLabels(nil) }
