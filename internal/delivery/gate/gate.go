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

// Gate admits one caller per key at a time, in order of arrival. R is the result that the callers want. The zero value
// is ready to use.
type Gate[K comparable, R any] struct {
	mu sync.Mutex

	// queues has the keys for which a caller is admitted.
	queues map[K]*queue[K, R]

	// recent holds the hashes of keys that recently had a stored result, indexed by their low bits.
	recent [recentKeys]uint64
	seed   maphash.Seed
}

// recentKeys is the number of stored keys that a gate remembers. They take 128 KiB.
const recentKeys = 1 << 14

// queue is the admitted and the waiting callers of one key. Gate.mu guards it.
type queue[K comparable, R any] struct {
	admitted int

	// limit is how many callers may be admitted. It is one until there is a stored result.
	limit int

	waiting []*Pass[K, R]

	// arrivals counts the callers that have ever waited.
	arrivals int

	// claimed reports that the admitted caller holds the key.
	claimed bool

	// locked reports that another transaction held the key when the admitted caller last tried.
	locked bool
}

// Pass is one caller's place at a gate. Its methods may be called from any goroutine. Except for Enter, they do nothing
// on a nil Pass.
type Pass[K comparable, R any] struct {
	// AcceptsShared is set before Enter if the caller can use Shared instead of querying the database.
	AcceptsShared bool

	// Shared is a result that another caller requested while this pass waited, or nil. It must not be modified.
	Shared *R

	// RecentlyStored reports that a caller in this process has seen a stored result for the key. It is only a hint: the
	// key may have been deleted since.
	RecentlyStored bool

	gate *Gate[K, R]
	key  K
	hash uint64

	// queue is nil once the pass has left. It points to ownQueue if this pass created it.
	queue    *queue[K, R]
	ownQueue queue[K, R]

	// turn is closed when a waiting pass is admitted. It is nil if the pass did not have to wait.
	turn chan struct{}

	// position is the value of queue.arrivals when this pass started waiting.
	position int

	// requestedAt is the value of queue.arrivals at the last MarkRequest.
	requestedAt int
}

// Enter takes an unused Pass through the gate for a key. With a positive wait, it blocks until the pass is admitted, the
// wait is over, or ctx ends. It returns one of:
//
//   - p, which is admitted. The caller must leave once its transaction has ended.
//   - nil and nil. The caller queries the database without being admitted.
//   - nil and ErrLocked or the context's error.
func (p *Pass[K, R]) Enter(ctx context.Context, g *Gate[K, R], key K, wait time.Duration) (*Pass[K, R], error) {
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

// enqueue admits the pass, or adds it to the queue if it may wait.
func (p *Pass[K, R]) enqueue(g *Gate[K, R], key K, wait time.Duration) (*Pass[K, R], error) {
	g.mu.Lock()
	defer g.mu.Unlock()

	if g.queues == nil {
		g.queues = make(map[K]*queue[K, R])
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
		p.position = q.arrivals
		q.arrivals++
		q.waiting = append(q.waiting, p)
		return p, nil
	case q.claimed:
		return nil, ErrLocked
	}
	return nil, nil
}

// await blocks until the pass is admitted, or removes it from the queue.
func (p *Pass[K, R]) await(ctx context.Context, wait time.Duration) (*Pass[K, R], error) {
	timer := time.NewTimer(wait)
	defer timer.Stop()

	expired := false
	select {
	case <-p.turn:
	case <-ctx.Done():
	case <-timer.C:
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
func (p *Pass[K, R]) expire() (*Pass[K, R], error) {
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
func (q *queue[K, R]) remove(p *Pass[K, R]) bool {
	i := slices.Index(q.waiting, p)
	if i < 0 {
		return false
	}
	q.waiting = slices.Delete(q.waiting, i, i+1)
	return true
}

func (p *Pass[K, R]) admit() {
	p.queue.admitted++
	p.RecentlyStored = p.gate.recent[p.hash%recentKeys] == p.hash
}

// withQueue calls fn under the gate's lock, unless the pass is nil or has left.
func (p *Pass[K, R]) withQueue(fn func(*queue[K, R])) {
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
func (p *Pass[K, R]) MarkClaimed() { p.withQueue(func(q *queue[K, R]) { q.claimed = true }) }

// MarkLocked records that another transaction holds the key, so that waiting callers need not query the database too.
func (p *Pass[K, R]) MarkLocked() { p.withQueue(func(q *queue[K, R]) { q.locked = true }) }

// MarkRequest records that the caller is about to look up the result, or to commit it. Callers that are waiting now
// may share that result. Later ones may not, because Forget may have been called in between.
func (p *Pass[K, R]) MarkRequest() { p.withQueue(func(q *queue[K, R]) { p.requestedAt = q.arrivals }) }

// HasSharers reports whether a caller is waiting that may share the result of the last request.
func (p *Pass[K, R]) HasSharers() (found bool) {
	p.withQueue(func(q *queue[K, R]) { found = len(q.waiting) > 0 && q.waiting[0].position < p.requestedAt })
	return found
}

// Leave gives up the pass's place and admits the next caller. Only the first call of Leave or LeaveStored has an effect.
func (p *Pass[K, R]) Leave() {
	p.withQueue(func(q *queue[K, R]) {
		if q.remove(p) {
			p.queue = nil
			return
		}
		p.release(q, nil)
	})
}

// LeaveStored is Leave for an admitted caller that has seen a stored result. From then on, up to limit callers are
// admitted concurrently, and at least two. If result is not nil, callers that may share it are admitted immediately.
func (p *Pass[K, R]) LeaveStored(limit int, result *R) {
	p.withQueue(func(q *queue[K, R]) {
		q.limit = max(limit, 2)
		p.gate.recent[p.hash%recentKeys] = p.hash
		p.release(q, result)
	})
}

// release ends the pass's admission, and admits the callers at the head of the queue that can proceed.
func (p *Pass[K, R]) release(q *queue[K, R], result *R) {
	p.queue = nil
	q.admitted--
	q.claimed = false
	q.locked = false

	woken := 0
	for _, next := range q.waiting {
		mayShare := result != nil && next.AcceptsShared && next.position < p.requestedAt
		if !mayShare && q.admitted >= q.limit {
			break
		}
		if mayShare {
			next.Shared = result
		}
		next.admit()
		close(next.turn)
		woken++
	}
	// Delete clears the pointers. That matters because the queue lives as long as the call that created it.
	q.waiting = slices.Delete(q.waiting, 0, woken)
	if q.admitted == 0 {
		delete(p.gate.queues, p.key)
	}
}
