// Package gate queues the deliveries of one key inside one process, before they take a database connection.
//
// A retry storm then costs one connection per key, not one per delivery. Once the key has an answer, the duplicates go
// on side by side.
package gate

import (
	"context"
	"errors"
	"hash/maphash"
	"slices"
	"sync"
	"time"
)

// ErrLocked says that somebody holds the key, as the database has told the occupant.
var ErrLocked = errors.New("gate: the key is held")

// Gate lets one caller per key in at a time, first come, first served. An A is the answer that they come for. The zero
// value is ready to use.
type Gate[K comparable, A any] struct {
	mu       sync.Mutex
	queues   map[K]*queue[K, A] // of the keys that somebody is inside of
	answered [remembered]uint64 // hashes of keys that have lately had an answer, each where its last digits say
	seed     maphash.Seed
}

// remembered is how many answered keys the gate remembers, in 128 KiB.
const remembered = 1 << 14

// queue is who is inside of a key, and who waits for that. The gate's mutex guards it.
type queue[K comparable, A any] struct {
	inside  int
	width   int // how many may be inside: one, until there is an answer
	waiting []*Pass[K, A]
	came    int  // how many have ever waited
	won     bool // the occupant holds the key
	held    bool // somebody else did when the occupant last asked
}

// Pass is a place at the gate. Its methods may be called from any goroutine; on a nil Pass they do nothing.
type Pass[K comparable, A any] struct {
	// Answered: somebody in this process left an answer before. That is no more than a hint: it may be gone by now.
	RecentlyStored bool

	// AcceptsShared is set before Enter: the caller takes an Answer, and asks nobody then.
	AcceptsShared bool

	// Shared is what somebody inside was told who asked for it while this pass waited. It is shared: nobody may change
	// it.
	Shared *A

	gate  *Gate[K, A]
	key   K
	hash  uint64        // of the key
	queue *queue[K, A]  // nil once it was left
	first queue[K, A]   // the queue, if this pass began it
	turn  chan struct{} // closed when a waiting pass is let in; nil for one that found the gate open
	place int           // how many had waited before this pass did
	asked int           // how many had waited when this pass asked for the answer
}

// Enter takes the zero Pass through a gate, for a key.
//
// With a positive wait it queues until it is let in, the wait runs out or ctx ends (its error). It returns a pass (go
// on), ErrHeld (the key is known to be held), or nil and nil: the caller asks the database without occupying the gate.
//
// A non-nil error comes with a nil Pass. Whoever gets no error goes on, and calls Leave when its transaction has ended.
func (p *Pass[K, A]) Enter(ctx context.Context, g *Gate[K, A], key K, wait time.Duration) (*Pass[K, A], error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	pass, err := p.queueUp(g, key, wait > 0)
	if pass == nil || pass.turn == nil {
		return pass, err
	}
	return pass.await(ctx, wait)
}

// queueUp lets the caller in, or gives it a place in the queue if it may queue.
func (p *Pass[K, A]) queueUp(g *Gate[K, A], key K, mayQueue bool) (*Pass[K, A], error) {
	g.mu.Lock()
	defer g.mu.Unlock()

	if g.queues == nil {
		g.queues, g.seed = make(map[K]*queue[K, A]), maphash.MakeSeed()
	}
	p.gate, p.key, p.first.width = g, key, 1
	p.hash = maphash.Comparable(g.seed, key)
	q := g.queues[key]
	if q == nil {
		q = &p.first
		g.queues[key] = q
	}
	p.queue = q
	switch {
	case q.inside < q.width:
		p.letIn()
		return p, nil
	case mayQueue:
		p.turn, p.place = make(chan struct{}), q.came
		q.came++
		q.waiting = append(q.waiting, p)
		return p, nil
	case q.won:
		return nil, ErrLocked
	}
	return nil, nil
}

// await blocks until the pass is let in, or gives it up.
func (p *Pass[K, A]) await(ctx context.Context, wait time.Duration) (*Pass[K, A], error) {
	timer := time.NewTimer(wait)
	defer timer.Stop()

	expired := false
	select {
	case <-p.turn:
	case <-ctx.Done():
	case <-timer.C:
		expired = true
	}
	// Several may have happened at the same moment, of which select picks any. A context that has ended always counts.
	if err := ctx.Err(); err != nil {
		p.Leave(0, nil) // hands on the admission, if that came at the same moment: lost, it would close the gate for ever
		return nil, err
	}
	if expired {
		return p.expire()
	}
	return p, nil
}

// expire ends a wait in the queue.
func (p *Pass[K, A]) expire() (*Pass[K, A], error) {
	p.gate.mu.Lock()
	defer p.gate.mu.Unlock()
	at := slices.Index(p.queue.waiting, p)
	if at < 0 {
		return p, nil // let in at the same moment
	}
	p.queue.waiting = slices.Delete(p.queue.waiting, at, at+1)
	if p.queue.won || p.queue.held {
		return nil, ErrLocked
	}
	return nil, nil
}

// tell notes something about the key, as long as the pass is inside.
func (p *Pass[K, A]) tell(note func(*queue[K, A])) {
	if p == nil {
		return
	}
	p.gate.mu.Lock()
	defer p.gate.mu.Unlock()
	if p.queue != nil {
		note(p.queue)
	}
}

// MarkClaimed marks the occupant as the holder of the key: it has claimed, so that callers that don't wait are told ErrHeld.
// The mark goes when the occupant leaves.
func (p *Pass[K, A]) MarkClaimed() { p.tell(func(q *queue[K, A]) { q.won = true }) }

// MarkLocked notes that the database says of somebody else that they hold the key. Who waits in the queue need not ask again.
func (p *Pass[K, A]) MarkLocked() { p.tell(func(q *queue[K, A]) { q.held = true }) }

// MarkRequest notes that the occupant is about to ask for the answer, or to commit it. Deliveries that wait now may share
// that. Later ones may not, because Forget may have been called in between.
func (p *Pass[K, A]) MarkRequest() { p.tell(func(q *queue[K, A]) { p.asked = q.came }) }

// HasSharers reports whether somebody waits who can share the answer that the occupant asked for.
func (p *Pass[K, A]) HasSharers() (awaited bool) {
	p.tell(func(q *queue[K, A]) { awaited = len(q.waiting) > 0 && q.waiting[0].place < p.asked })
	return awaited
}

// letIn moves the pass inside.
func (p *Pass[K, A]) letIn() {
	p.queue.inside++
	p.RecentlyStored = p.gate.answered[p.hash%remembered] == p.hash
}

// Leave gives up the place and lets the next in line in, after an answer as many at once as width; 0: there was none.
// Who can share the answer, if it comes with the call, is let in at once. Only the first call does anything.
func (p *Pass[K, A]) Leave(width int, answer *A) {
	p.tell(func(q *queue[K, A]) {
		p.queue = nil
		if at := slices.Index(q.waiting, p); at >= 0 {
			q.waiting = slices.Delete(q.waiting, at, at+1)
			return
		}
		q.inside--
		q.won, q.held = false, false
		if width > 0 {
			q.width = max(width, 2)
			p.gate.answered[p.hash%remembered] = p.hash
		}
		in := 0
		for ; in < len(q.waiting); in++ {
			next := q.waiting[in]
			if answer != nil && next.AcceptsShared && next.place < p.asked {
				next.Shared = answer
			} else if q.inside >= q.width {
				break
			}
			next.letIn()
			close(next.turn)
		}
		q.waiting = slices.Delete(q.waiting, 0, in) // which forgets them: the queue lives as long as the call that began it
		if q.inside == 0 {
			delete(p.gate.queues, p.key)
		}
	})
}
