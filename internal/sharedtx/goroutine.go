package sharedtx

import (
	"context"
	"runtime/pprof"
	"sync"
	"unsafe"

	"github.com/gorm-idempotency/idempotency/internal/goroutine"
)

// A goroutine is "in" the subtransaction that it has entered, or that its creator was in when it was started. This is
// tracked with profiler labels, which the runtime passes on to new goroutines. Enter allocates a new label set for each
// subtransaction, so the address of the set identifies the subtransaction.

// goroutines maps the address of a label set to the subtransaction of the goroutines that have it.
var goroutines = struct {
	mu       sync.RWMutex
	byLabels map[unsafe.Pointer]*Subtx
}{byLabels: make(map[unsafe.Pointer]*Subtx)}

// profileLabel is the label that appears in profiles.
var profileLabel = pprof.Labels("idempotency", "handler")

// Current returns the subtransaction that the calling goroutine is in, or nil.
func Current() *Subtx {
	labels := goroutineLabels()
	if labels == nil {
		return nil
	}
	goroutines.mu.RLock()
	sub := goroutines.byLabels[labels]
	goroutines.mu.RUnlock()
	return sub.orRunningOuter()
}

// orRunningOuter returns s or, if s has ended, the nearest outer subtransaction that has not. Both may be nil.
func (s *Subtx) orRunningOuter() *Subtx {
	for s != nil && s.ended.Load() {
		s = s.outer
	}
	return s
}

// entered reports whether a goroutine that is in s is also in other. s may be nil.
func (s *Subtx) entered(other *Subtx) bool {
	for ; s != nil; s = s.outer {
		if s == other {
			return true
		}
	}
	return false
}

// sender identifies a goroutine among those that use the transaction.
type sender struct {
	// handle is free to find, but passes to a later goroutine.
	handle goroutine.Handle
	// id is never reused, but finding it formats a stack trace.
	id int64
}

// rootGoroutine stands in for the ID of the goroutine that is running the root's handler, which sends most statements.
const rootGoroutine = -1

// caller identifies the calling goroutine, which is using s.
func (s *Subtx) caller() sender {
	if s.t.root.handler.IsCaller() {
		return sender{handle: goroutine.Current(), id: rootGoroutine}
	}
	return sender{handle: goroutine.Current(), id: s.handler.CallerID()}
}

// wasBegunBy reports whether the goroutine of other began the open transaction s. The goroutine of a handler outlives its
// transaction, so only an application's transaction needs the ID.
func (s *Subtx) wasBegunBy(other sender) bool {
	if s.isHandler {
		return s.begunBy.handle == other.handle
	}
	return s.begunBy.id == other.id
}

// Enter puts the calling goroutine in s, along with the goroutines that it starts before it calls Leave. The returned
// context has the same labels, so code that restores its labels from that context stays in s.
func (s *Subtx) Enter(ctx context.Context) context.Context {
	if !s.isApplicationTransaction() { // The goroutine that begins one may end before it.
		s.handler.Begin()
	}
	if s.SkipLabels {
		return ctx
	}
	s.previousLabels = goroutineLabels()
	if outer := Current(); outer != nil && outer.t == s.t {
		s.outer = outer
	}
	ctx = pprof.WithLabels(ctx, profileLabel)
	pprof.SetGoroutineLabels(ctx)
	s.labels = goroutineLabels()
	if s.labels == nil {
		return ctx // The runtime does not expose the labels: see CanTrackGoroutines.
	}

	goroutines.mu.Lock()
	defer goroutines.mu.Unlock()
	goroutines.byLabels[s.labels] = s
	for outer := s.outer; outer != nil; outer = outer.outer {
		outer.innerLabels = append(outer.innerLabels, s.labels)
	}
	return ctx
}

// Leave restores the labels that preceded Enter, if the calling goroutine is in s.
func (s *Subtx) Leave() {
	s.handler.End()
	if Current().entered(s) {
		setGoroutineLabels(s.loadPreviousLabels())
	}
}

// loadPreviousLabels reads previousLabels, which ClearOrphan may change concurrently.
func (s *Subtx) loadPreviousLabels() unsafe.Pointer {
	goroutines.mu.RLock()
	defer goroutines.mu.RUnlock()
	return s.previousLabels
}

// Suspend takes the calling goroutine out of all subtransactions until it calls resume.
func Suspend() (resume func()) {
	labels := goroutineLabels()
	setGoroutineLabels(nil)
	return func() { setGoroutineLabels(labels) }
}

// Finish marks s as ended. The goroutines that are still in s move to the outer subtransaction, if there is one.
func (s *Subtx) Finish() { s.finish(nil) }

// FinishRolledBack is Finish for a subtransaction that was rolled back. Its goroutines also become orphans, for which
// [Orphan] returns cause.
func (s *Subtx) FinishRolledBack(cause any) { s.finish(cause) }

func (s *Subtx) finish(orphanCause any) {
	if s.labels == nil {
		s.ended.Store(true)
		return
	}
	goroutines.mu.Lock()
	defer goroutines.mu.Unlock()
	innerLabels := s.innerLabels
	s.innerLabels = nil
	if orphanCause != nil {
		orphans.add(s.labels, orphanCause)
		for _, labels := range innerLabels {
			orphans.add(labels, orphanCause)
		}
	}
	s.ended.Store(true) // This comes second, so that no goroutine leaves s before it is an orphan.

	if s.outer != nil {
		goroutines.byLabels[s.labels] = s.outer
		return
	}
	delete(goroutines.byLabels, s.labels)
	for _, labels := range innerLabels {
		delete(goroutines.byLabels, labels)
	}
}

// CanTrackGoroutines reports whether the labels of a goroutine can be read and restored, and whether equal label sets
// have different addresses. It leaves the calling goroutine's labels as they were.
func CanTrackGoroutines() bool {
	defer setGoroutineLabels(goroutineLabels())
	newLabels := func() unsafe.Pointer {
		pprof.SetGoroutineLabels(pprof.WithLabels(context.Background(), profileLabel))
		return goroutineLabels()
	}
	first := newLabels()
	second := newLabels()
	setGoroutineLabels(first)
	return first != nil && first != second && goroutineLabels() == first
}
