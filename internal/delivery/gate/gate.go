// Package gate queues the deliveries of one key within a process, before they take a database connection.
//
// A burst of duplicates then costs one connection per key instead of one per delivery. Once the key has a stored
// result, the duplicates proceed concurrently.
//
// The package imports only the standard library.
package gate

import (
	"context"
	"errors"
	"hash/maphash"
	"slices"
	"sync"
	"time"
)

// ErrLocked means that the key is known to be held, by the admitted caller or by another process.
var ErrLocked = errors.New("gate: the key is held")

// Gate admits one caller per key at a time, in order of arrival. The zero value is ready to use.
type Gate[K comparable] struct {
	mu sync.Mutex

	// queues has the keys for which a caller is admitted.
	queues map[K]*queue[K]

	// recent holds the hashes of keys that recently had a stored result, indexed by their low bits.
	recent [recentKeys]uint64
	seed   maphash.Seed
}

// recentKeys is the number of stored keys that a gate remembers. They take 128 KiB.
const recentKeys = 1 << 14

// queue is the admitted and the waiting callers of one key. Gate.mu guards it.
type queue[K comparable] struct {
	admitted int

	// limit is how many callers may be admitted. It is one until there is a stored result.
	limit int

	waiting []*Pass[K]

	// claimed reports that the admitted caller holds the key.
	claimed bool

	// locked reports that another transaction held the key when the admitted caller last tried.
	locked bool
}

// Pass is one caller's place at a gate. Its methods may be called from any goroutine. Except for Enter and Queued, they
// do nothing on a nil Pass.
type Pass[K comparable] struct {
	// RecentlyStored reports that a caller in this process has seen a stored result for the key. It is only a hint: the
	// key may have been deleted since.
	RecentlyStored bool

	gate *Gate[K]
	key  K
	hash uint64

	// queue is nil once the pass has left. It points to ownQueue if this pass created it.
	queue    *queue[K]
	ownQueue queue[K]

	// turn is closed when a waiting pass is admitted. It is nil if the pass did not have to wait.
	turn chan struct{}
}

// Enter takes an unused Pass through the gate for a key. With a positive wait, it blocks until the pass is admitted, the
// wait is over, or ctx ends. It returns one of:
//
//   - p, which is admitted. The caller must leave once its transaction has ended.
//   - nil and nil. The caller queries the database without being admitted.
//   - nil and ErrLocked or the context's error.
func (p *Pass[K]) Enter(ctx context.Context, g *Gate[K], key K, wait time.Duration) (*Pass[K], error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	pass, err := p.enqueue(g, key, wait)
	if err != nil {
		return nil, err
	}
	if pass == nil || pass.turn == nil {
		return pass, nil
	}
	return pass.await(ctx, wait)
}

// Queued reports whether Enter had to wait for another caller.
func (p *Pass[K]) Queued() bool { return p.turn != nil }

// enqueue admits the pass, or adds it to the queue if it may wait.
func (p *Pass[K]) enqueue(g *Gate[K], key K, wait time.Duration) (*Pass[K], error) {
	g.mu.Lock()
	defer g.mu.Unlock()

	if g.queues == nil {
		g.queues = make(map[K]*queue[K])
		g.seed = maphash.MakeSeed()
	}
	q := g.queues[key]
	if q == nil {
		q = &p.ownQueue
		q.limit = 1
		g.queues[key] = q
	}
	p.gate = g
	p.key = key
	p.hash = maphash.Comparable(g.seed, key)
	p.queue = q
	switch {
	case q.admitted < q.limit:
		p.admit()
		return p, nil
	case wait > 0:
		p.turn = make(chan struct{})
		q.waiting = append(q.waiting, p)
		return p, nil
	case q.claimed:
		return nil, ErrLocked
	}
	return nil, nil
}

// await blocks until the pass is admitted, or removes it from the queue.
func (p *Pass[K]) await(ctx context.Context, wait time.Duration) (*Pass[K], error) {
	expired := false
	select {
	case <-p.turn:
	case <-ctx.Done():
	case <-time.After(wait):
		expired = true
	}
	// If several cases are ready, select picks any. A context that has ended always takes precedence.
	if err := ctx.Err(); err != nil {
		p.Leave() // This passes on a simultaneous admission, which would otherwise block the key forever.
		return nil, err
	}
	if expired {
		return p.expire()
	}
	return p, nil
}

// expire ends a wait in the queue.
func (p *Pass[K]) expire() (*Pass[K], error) {
	p.gate.mu.Lock()
	defer p.gate.mu.Unlock()
	if !p.queue.remove(p) {
		return p, nil // It was admitted at the same moment.
	}
	if p.queue.claimed || p.queue.locked {
		return nil, ErrLocked
	}
	return nil, nil
}

// remove reports whether p was waiting.
func (q *queue[K]) remove(p *Pass[K]) bool {
	i := slices.Index(q.waiting, p)
	if i < 0 {
		return false
	}
	q.waiting = slices.Delete(q.waiting, i, i+1)
	return true
}

func (p *Pass[K]) admit() {
	p.queue.admitted++
	p.RecentlyStored = p.gate.recent[p.hash%recentKeys] == p.hash
}

// withQueue calls fn under the gate's lock, unless the pass is nil or has left.
func (p *Pass[K]) withQueue(fn func(*queue[K])) {
	if p == nil {
		return
	}
	p.gate.mu.Lock()
	defer p.gate.mu.Unlock()
	if p.queue != nil {
		fn(p.queue)
	}
}

// MarkClaimed records that the caller holds the key, until it leaves. Callers that do not wait then get ErrLocked.
func (p *Pass[K]) MarkClaimed() { p.withQueue(func(q *queue[K]) { q.claimed = true }) }

// MarkLocked records that another transaction holds the key, so that waiting callers need not query the database too.
func (p *Pass[K]) MarkLocked() { p.withQueue(func(q *queue[K]) { q.locked = true }) }

// Leave gives up the pass's place and admits the next caller. Only the first call of Leave or LeaveStored has an effect.
func (p *Pass[K]) Leave() {
	p.withQueue(func(q *queue[K]) {
		if q.remove(p) {
			p.queue = nil
			return
		}
		p.release(q)
	})
}

// LeaveStored is Leave for an admitted caller that has seen a stored result. From then on, up to limit callers are
// admitted concurrently, and at least two.
func (p *Pass[K]) LeaveStored(limit int) {
	p.withQueue(func(q *queue[K]) {
		q.limit = max(limit, q.limit, 2)
		p.gate.recent[p.hash%recentKeys] = p.hash
		p.release(q)
	})
}

// release ends the pass's admission, and admits the callers at the head of the queue that can proceed.
func (p *Pass[K]) release(q *queue[K]) {
	p.queue = nil
	q.admitted--
	q.claimed = false
	q.locked = false

	admissible := min(len(q.waiting), q.limit-q.admitted)
	for _, next := range q.waiting[:admissible] {
		next.admit()
		close(next.turn)
	}
	// Delete clears the pointers. That matters because the queue lives as long as the call that created it.
	q.waiting = slices.Delete(q.waiting, 0, admissible)
	if q.admitted == 0 {
		delete(p.gate.queues, p.key)
	}
}
