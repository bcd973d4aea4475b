package delivery_test

import (
	"bytes"
	"context"
	"database/sql"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/delivery/gate"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// memory is a database of one key. Its transactions end, and its effects are counted.
type memory struct {
	pool sql.DB // tells databases apart

	mu      sync.Mutex
	row     *store.Row
	holder  *tx
	effects int
	open    int
	begun   int

	fail func(step string) error // what goes wrong
}

type tx struct {
	store.Tx // nil: of batches and connections nothing is asked here

	db      *memory
	row     store.Row
	effects int
	ended   bool
}

func (m *memory) step(name string) error {
	time.Sleep(time.Millisecond) // the network
	if m.fail == nil {
		return nil
	}
	return m.fail(name)
}

func (m *memory) Begin(context.Context, time.Time) (store.Tx, error) {
	if err := m.step("begin"); err != nil {
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.open++
	m.begun++
	return &tx{db: m}, nil
}

func (t *tx) Claim(_ store.Key, digest []byte) (store.KeyState, error) {
	if err := t.db.step("claim"); err != nil {
		return store.KeyState{}, err
	}
	t.db.mu.Lock()
	defer t.db.mu.Unlock()
	if t.db.row != nil {
		return store.StoredAs(*t.db.row), nil
	}
	if t.db.holder != nil {
		return store.KeyState{Status: store.Locked}, nil
	}
	t.db.holder, t.row = t, store.Row{Digest: digest, ClaimedAt: time.Now(), Complete: true}
	return store.ClaimedAt(t.row.ClaimedAt), nil
}

func (t *tx) Find(store.Key) (*store.Row, error) {
	if err := t.db.step("find"); err != nil {
		return nil, err
	}
	t.db.mu.Lock()
	defer t.db.mu.Unlock()
	return t.db.row, nil
}

func (t *tx) Commit(_ store.Key, answer store.Response) error {
	if err := t.db.step("commit"); err != nil {
		return err
	}
	t.row.Response = answer
	t.end(func() { t.db.row, t.db.effects = &t.row, t.db.effects+t.effects })
	return nil
}

func (t *tx) Rollback() error { t.end(func() {}); return nil }

func (t *tx) end(do func()) {
	t.db.mu.Lock()
	defer t.db.mu.Unlock()
	if t.ended {
		return
	}
	do()
	t.ended = true
	t.db.open--
	if t.db.holder == t {
		t.db.holder = nil
	}
}

// handler takes a while, and has one effect.
type handler struct {
	db     *memory
	takes  time.Duration
	err    error
	digest []byte
}

func (h handler) Handle(store.Tx) (store.Response, error) {
	time.Sleep(h.takes)
	h.db.holder.effects++
	if h.err != nil && h.err.Error() == "panic" {
		panic(h.err)
	}
	return store.Response{Status: 201, Header: map[string][]string{"A": {"a"}}, Body: []byte("a")}, h.err
}

func (h handler) Matches(digest []byte) bool { return bytes.Equal(digest, h.digest) }

// process is what the deliveries of one process share.
type process struct {
	db    *memory
	gate  gate.Gate[delivery.Place, store.Row]
	share bool
}

func (p *process) deliver(ctx context.Context, h handler, wait time.Duration) (*delivery.Delivery, store.Row, error) {
	h.db = p.db
	d := &delivery.Delivery{Digest: h.digest, Store: p.db, Handler: h, Began: time.Now(), Wait: wait, Gate: &p.gate, Pool: &p.db.pool, Width: 4, Share: p.share}
	row, err := d.Run(ctx)
	return d, row, err
}

func (m *memory) require(t *testing.T, effects int) {
	t.Helper()
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.effects != effects || m.open != 0 || m.holder != nil {
		t.Errorf("%d effects and %d open transactions, want %d and none", m.effects, m.open, effects)
	}
}

var (
	payload    = handler{digest: []byte("a"), takes: time.Second}
	errHandler = errors.New("handler")
)

// Each way through the protocol, by its outcomes.
func TestOutcomes(t *testing.T) {
	t.Parallel()
	failing := payload
	failing.err = errHandler
	for name, test := range map[string]struct {
		handlers []handler
		want     []delivery.Outcome
		effects  int
	}{
		"fresh and duplicate": {[]handler{payload, payload}, []delivery.Outcome{delivery.Executed, delivery.Replayed}, 1},
		"another payload":     {[]handler{payload, {digest: []byte("b")}}, []delivery.Outcome{delivery.Executed, delivery.Mismatch}, 1},
		"failed and again":    {[]handler{failing, payload}, []delivery.Outcome{delivery.Failed, delivery.Executed}, 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				p := &process{db: &memory{}}
				for i, h := range test.handlers {
					d, row, err := p.deliver(t.Context(), h, 0)
					if d.Outcome != test.want[i] || !errors.Is(err, h.err) {
						t.Errorf("delivery %d: outcome %d, %v", i, d.Outcome, err)
					}
					if answered := d.Outcome == delivery.Executed || d.Outcome == delivery.Replayed; answered && row.Response.Status != 201 {
						t.Errorf("delivery %d is answered %+v", i, row.Response)
					}
				}
				p.db.require(t, test.effects)
			})
		})
	}
}

// The same key in two databases is two keys, which do not wait for each other.
func TestTwoDatabases(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := &process{db: &memory{}}
		var first sync.WaitGroup
		first.Go(func() { _, _, _ = p.deliver(t.Context(), payload, 0) })
		time.Sleep(100 * time.Millisecond)
		synctest.Wait()
		p.db = &memory{}
		if d, _, err := p.deliver(t.Context(), payload, 0); d.Outcome != delivery.Executed || err != nil {
			t.Errorf("outcome %d, %v", d.Outcome, err)
		}
		first.Wait()
		p.db.require(t, 1)
	})
}

// A storm, in two processes: one handler runs, everybody who waits long enough has its answer, and nobody holds a
// connection meanwhile.
func TestStormWaits(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		db := &memory{}
		processes := []*process{{db: db}, {db: db}}
		outcomes := make([]delivery.Outcome, 50)
		var storm sync.WaitGroup
		for i := range outcomes {
			storm.Go(func() {
				wait := 5 * time.Second
				if i%5 == 4 {
					wait = 100 * time.Millisecond
				}
				d, _, err := processes[i%2].deliver(t.Context(), payload, wait)
				outcomes[i] = d.Outcome
				if err != nil || d.Outcome == delivery.InFlight && d.Waited < 50*time.Millisecond {
					t.Errorf("delivery %d waited %v: %v", i, d.Waited, err)
				}
			})
		}
		time.Sleep(500 * time.Millisecond)
		synctest.Wait()
		db.mu.Lock()
		if db.open > 2 {
			t.Errorf("%d transactions are open, want the holder's, and one that asks", db.open)
		}
		db.mu.Unlock()
		storm.Wait()
		slices.Sort(outcomes)
		if outcomes[0] != delivery.Executed || outcomes[1] != delivery.Replayed {
			t.Errorf("outcomes %v", outcomes)
		}
		db.require(t, 1)
	})
}

// Who waits while the answer is committed has a copy of it, and asks the database for nothing. Each looks at its own
// payload.
func TestAnswerIsShared(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := &process{db: &memory{}, share: true}
		var storm sync.WaitGroup
		for i := range 50 {
			storm.Go(func() {
				h, want := payload, delivery.Replayed
				if i%5 == 4 {
					time.Sleep(time.Millisecond)
					h.digest, want = []byte("b"), delivery.Mismatch
				}
				d, row, err := p.deliver(t.Context(), h, time.Minute)
				if d.Outcome != want && d.Outcome != delivery.Executed || err != nil {
					t.Errorf("outcome %d, %v", d.Outcome, err)
				}
				if string(row.Response.Body) != "a" || row.Response.Header["A"][0] != "a" {
					t.Errorf("answered %+v", row.Response)
				}
				row.Response.Header["A"][0], row.Response.Body[0] = "x", 'x' // the caller's own
			})
		}
		storm.Wait()
		if p.db.begun != 1 {
			t.Errorf("%d transactions began, want 1", p.db.begun)
		}
		p.db.require(t, 1)
	})
}

// What a new transaction can mend is tried again, three times; nothing else is.
func TestRestarts(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		err      error
		failures int
		begun    int
		want     delivery.Outcome
	}{
		"mended":     {store.ErrRetryTx, 2, 3, delivery.Executed},
		"never":      {store.ErrRetryTx, 99, 4, delivery.Failed},
		"other kind": {errHandler, 99, 1, delivery.Failed},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				p := &process{db: &memory{}}
				p.db.fail = func(step string) error {
					if step != "claim" || test.failures == 0 {
						return nil
					}
					test.failures--
					return test.err
				}
				d, _, err := p.deliver(t.Context(), payload, 0)
				if d.Outcome != test.want || (err == nil) != (test.want == delivery.Executed) || p.db.begun != test.begun {
					t.Errorf("outcome %d after %d transactions, %v", d.Outcome, p.db.begun, err)
				}
			})
		})
	}
}

// A commit whose answer is lost is told as that, and the next delivery finds out. A panic leaves nothing.
func TestLostCommitAndPanic(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := &process{db: &memory{}}
		p.db.fail = func(step string) error {
			if step == "commit" {
				return store.ErrOutcomeUnknown
			}
			return nil
		}
		if d, _, err := p.deliver(t.Context(), payload, 0); d.Outcome != delivery.Failed || !errors.Is(err, store.ErrOutcomeUnknown) {
			t.Errorf("outcome %d, %v", d.Outcome, err)
		}
		p.db.fail = nil
		func() {
			defer func() {
				if recover() == nil {
					t.Error("the panic is lost")
				}
			}()
			panics := payload
			panics.err = errors.New("panic")
			_, _, _ = p.deliver(t.Context(), panics, 0)
		}()
		p.db.require(t, 0)
		if d, _, err := p.deliver(t.Context(), payload, 0); d.Outcome != delivery.Executed || err != nil {
			t.Errorf("the next delivery: outcome %d, %v", d.Outcome, err)
		}
		p.db.require(t, 1)
	})
}

// Who waits leaves at the end of the context.
func TestContextEndsAWait(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := &process{db: &memory{}}
		var holder sync.WaitGroup
		holder.Go(func() { _, _, _ = p.deliver(context.Background(), payload, 0) })
		time.Sleep(100 * time.Millisecond)
		ctx, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
		defer cancel()
		d, _, err := p.deliver(ctx, payload, time.Minute)
		if d.Outcome != delivery.InFlight || !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("outcome %d, %v", d.Outcome, err)
		}
		holder.Wait()
		p.db.require(t, 1)
	})
}
