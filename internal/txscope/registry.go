package txscope

import (
	"slices"
	"sync"
	"sync/atomic"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/txscope/sharedtx"
)

// registry knows the handlers that run, and the transactions that they run in.
type registry struct {
	count atomic.Int32
	// byGoroutine counts the handlers without ContextOnly, which statements may find on their stack.
	byGoroutine atomic.Int32

	mu           sync.RWMutex
	handlers     []*Scope // by the number on a goroutine's stack, which is never 0
	transactions map[gorm.ConnPool]*transaction
}

// running are the handlers of this process, of all plugins: two handles with a plugin each can share a pool, and so a
// transaction.
var running = registry{handlers: make([]*Scope, 1), transactions: make(map[gorm.ConnPool]*transaction)}

// transaction is one that handlers run in.
type transaction struct {
	sharedtx.Transaction

	calls int      // in it, also that which has begun it
	keys  sync.Map // that the calls hold which have joined
}

// Idle reports whether no handler runs in this process. Then every statement passes at once.
func Idle() bool { return running.count.Load() == 0 }

// add makes a handler known, before it runs.
func (r *registry) add(s *Scope) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if s.stackID = 1 + slices.Index(r.handlers[1:], nil); s.stackID == 0 {
		s.stackID = len(r.handlers)
		r.handlers = append(r.handlers, nil)
	}
	r.handlers[s.stackID] = s
	if s.Standalone.Conn != nil {
		s.Standalone.calls = 1
		r.transactions[s.Standalone.Conn] = &s.Standalone
	}
	s.txOpen.Add(1)
	r.count.Add(1)
	if !s.ContextOnly {
		r.byGoroutine.Add(1)
	}
}

// remove forgets the handler, after its transaction has ended.
func (r *registry) remove(s *Scope) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.handlers[s.stackID] = nil
	if s.Standalone.Conn != nil {
		delete(r.transactions, s.Standalone.Conn)
	}
	r.count.Add(-1)
	if !s.ContextOnly {
		r.byGoroutine.Add(-1)
	}
}

// handler returns the running handler that has a number, or nil.
func (r *registry) handler(number int) *Scope {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.handlers[number]
}

// handlersOutside returns the running handlers in part's transaction that do not contain part.
func (r *registry) handlersOutside(part *sharedtx.Subtx) (found []*Scope) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for _, s := range r.handlers {
		if s != nil && s.Subtx.Transaction() == part.Transaction() && !part.Within(s.Subtx) {
			found = append(found, s)
		}
	}
	return found
}

// transactionOf is the transaction that a connection is, if handlers run in it, or nil.
func transactionOf(conn gorm.ConnPool) *transaction {
	if gormconn.CheckComparable(conn) != nil {
		return nil
	}
	running.mu.RLock()
	defer running.mu.RUnlock()
	return running.transactions[conn]
}

// acquireTx is the transaction that a caller has begun, for as long as there are calls in it.
func (r *registry) acquireTx(conn gorm.ConnPool, server store.Dialect) *transaction {
	r.mu.Lock()
	defer r.mu.Unlock()
	t := r.transactions[conn]
	if t == nil {
		t = &transaction{Transaction: sharedtx.Transaction{Conn: conn, Dialect: server}}
		t.Root()
		r.transactions[conn] = t
	}
	t.calls++
	return t
}

// releaseTx reports whether that was the last call in the transaction.
func (r *registry) releaseTx(t *transaction) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	t.calls--
	if t.calls == 0 {
		delete(r.transactions, t.Conn)
	}
	return t.calls == 0
}

// lockKey notes that a call in a transaction has a key. It returns false if a handler in the transaction has it already.
func lockKey(part *sharedtx.Subtx, key Key) bool {
	if Holds(part, key) {
		return false
	}
	_, taken := joinedKeys(part).LoadOrStore(key, true)
	return !taken
}

func unlockKey(part *sharedtx.Subtx, key Key) { joinedKeys(part).Delete(key) }

// joinedKeys returns the keys that calls hold in part's transaction. It may have ended: a call on another goroutine can
// outlive the handler around it.
func joinedKeys(part *sharedtx.Subtx) *sync.Map {
	if t := transactionOf(part.Transaction().Conn); t != nil {
		return &t.keys
	}
	return new(sync.Map)
}

// Holds reports whether a handler in part's transaction holds a key.
func Holds(part *sharedtx.Subtx, key Key) bool {
	if s := OwnerOf(part.Transaction().Root()); s != nil && s.Key == key {
		return true
	}
	_, joined := joinedKeys(part).Load(key)
	return joined
}

// InFlight reports whether any handler of this process holds a key, on any database.
func InFlight(key Key) bool {
	running.mu.RLock()
	defer running.mu.RUnlock()
	for _, t := range running.transactions {
		if _, held := t.keys.Load(key); held {
			return true
		}
	}
	return slices.ContainsFunc(running.handlers, func(s *Scope) bool { return s != nil && s.Key == key })
}
