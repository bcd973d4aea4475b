package delivery_test

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Errors that a memoryStore classifies like those of a database.
var (
	errDeadlock       = errors.New("deadlock")
	errLockTimeout    = errors.New("lock timeout")
	errLostConnection = errors.New("lost connection")
	errMissingTable   = errors.New("missing table")
)

// memoryStore is a key table in memory, for tests on virtual time. It implements store.Beginner and delivery.Database.
type memoryStore struct {
	gorm.ConnPool // It is nil. The store only identifies a database, as a pool does.

	// fail, if not nil, returns the error for a step: "begin", "claim", "find", "commit" or "rollback".
	fail func(step string) error

	mu      sync.Mutex
	rows    map[string]store.Row
	holders map[string]*memoryTx

	// effects has the committed writes of handlers, in order.
	effects []string

	// claims has the event IDs of each ClaimBatch.
	claims [][]string

	open  int
	begun int
}

func newMemoryStore() *memoryStore {
	return &memoryStore{rows: make(map[string]store.Row), holders: make(map[string]*memoryTx)}
}

// failFirst makes a step fail the first n times.
func (m *memoryStore) failFirst(n int, step string, err error) {
	m.fail = func(current string) error {
		if current != step || n == 0 {
			return nil
		}
		n--
		return err
	}
}

// holdFor locks a key as another transaction would, and rolls back after a while.
func (m *memoryStore) holdFor(id string, duration time.Duration) {
	holder := &memoryTx{store: m}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.open++
	m.holders[id] = holder
	time.AfterFunc(duration, holder.end)
}

// requireEffects checks the committed writes, and that no transaction is open.
func (m *memoryStore) requireEffects(t *testing.T, want ...string) {
	t.Helper()
	m.mu.Lock()
	defer m.mu.Unlock()
	if !slices.Equal(m.effects, want) {
		t.Errorf("got effects %v, want %v", m.effects, want)
	}
	if m.open != 0 || len(m.holders) != 0 {
		t.Errorf("got %d open transactions and %d held keys, want none", m.open, len(m.holders))
	}
}

func (m *memoryStore) roundTrip(step string) error {
	time.Sleep(time.Millisecond)
	if m.fail == nil {
		return nil
	}
	return m.fail(step)
}

func (m *memoryStore) Begin(context.Context, time.Time) (store.Tx, error) {
	if err := m.roundTrip("begin"); err != nil {
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.open++
	m.begun++
	return &memoryTx{store: m, rows: make(map[string]store.Row)}, nil
}

func (*memoryStore) IsFromServer(err error) bool {
	return errors.Is(err, errDeadlock) || errors.Is(err, errLockTimeout) || errors.Is(err, errMissingTable)
}

func (*memoryStore) IsUnavailable(err error) bool {
	return errors.Is(err, errDeadlock) || errors.Is(err, errLockTimeout)
}

func (*memoryStore) IsTransient(err error) bool {
	return errors.Is(err, errDeadlock) || errors.Is(err, errLockTimeout) || errors.Is(err, errLostConnection)
}

func (*memoryStore) IsLockTimeout(err error) bool   { return errors.Is(err, errLockTimeout) }
func (*memoryStore) IsMissingObject(err error) bool { return errors.Is(err, errMissingTable) }
func (*memoryStore) IsTxAborted(error) bool         { return false }
func (*memoryStore) IsInterrupted(error) bool       { return false }
func (*memoryStore) HasRowLocks() bool              { return true }

// memoryTx is a transaction of a memoryStore. Its rows and effects become visible when it commits.
type memoryTx struct {
	store   *memoryStore
	rows    map[string]store.Row
	effects []string
}

func (t *memoryTx) state(id string) store.KeyState {
	if row, stored := t.store.rows[id]; stored {
		return store.StoredAs(row)
	}
	if t.store.holders[id] != nil {
		return store.KeyState{Status: store.Locked}
	}
	return store.KeyState{Status: store.Free}
}

func (t *memoryTx) Claim(key store.Key, digest []byte, _ ...string) (store.KeyState, error) {
	states, err := t.ClaimBatch(key.Source, []store.BatchKey{{EventID: key.EventID, Digest: digest}})
	if err != nil {
		return store.KeyState{}, err
	}
	return states[0], nil
}

func (t *memoryTx) ClaimBatch(_ string, keys []store.BatchKey) ([]store.KeyState, error) {
	if err := t.store.roundTrip("claim"); err != nil {
		return nil, err
	}
	t.store.mu.Lock()
	defer t.store.mu.Unlock()
	var ids []string
	var states []store.KeyState
	for _, key := range keys {
		state := t.state(key.EventID)
		if state.Status == store.Free {
			state = store.ClaimedAt(time.Now())
			t.store.holders[key.EventID] = t
			t.rows[key.EventID] = store.Row{Digest: key.Digest, ClaimedAt: state.Row.ClaimedAt, Complete: true}
		}
		ids = append(ids, key.EventID)
		states = append(states, state)
	}
	t.store.claims = append(t.store.claims, ids)
	return states, nil
}

func (t *memoryTx) Peek(key store.Key) (store.KeyState, error) {
	if err := t.store.roundTrip("find"); err != nil {
		return store.KeyState{}, err
	}
	t.store.mu.Lock()
	defer t.store.mu.Unlock()
	return t.state(key.EventID), nil
}

func (t *memoryTx) Find(key store.Key) (*store.Row, error) {
	state, err := t.Peek(key)
	if err != nil || state.Status != store.Stored {
		return nil, err
	}
	return &state.Row, nil
}

func (*memoryTx) Conn() gorm.ConnPool { return nil }

func (t *memoryTx) Commit(_ store.Key, response store.Response) error {
	if err := t.store.roundTrip("commit"); err != nil {
		return err
	}
	defer t.end()
	t.store.mu.Lock()
	defer t.store.mu.Unlock()
	for id, row := range t.rows {
		row.Response = response
		t.store.rows[id] = row
	}
	t.store.effects = append(t.store.effects, t.effects...)
	return nil
}

func (t *memoryTx) Rollback() error {
	defer t.end()
	return t.store.roundTrip("rollback")
}

func (t *memoryTx) end() {
	t.store.mu.Lock()
	defer t.store.mu.Unlock()
	t.store.open--
	for id, holder := range t.store.holders {
		if holder == t {
			delete(t.store.holders, id)
		}
	}
}

// write adds an effect to a transaction of a memoryStore.
func write(tx store.Tx, effect string) {
	memory := tx.(*memoryTx)
	memory.effects = append(memory.effects, effect)
}
