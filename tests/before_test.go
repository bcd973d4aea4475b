package tests

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// bank charges once for each key, as banks do.
type bank struct {
	mu       sync.Mutex
	requests int
	charges  map[string]string
	fail     error
	open     chan struct{} // closed when it answers; nil: at once
}

func (b *bank) charge(_ context.Context, key string) (string, error) {
	b.mu.Lock()
	b.requests++
	b.mu.Unlock()
	if b.open != nil {
		<-b.open
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.fail != nil {
		return "", b.fail
	}
	if b.charges == nil {
		b.charges = make(map[string]string)
	}
	if b.charges[key] == "" {
		b.charges[key] = fmt.Sprint("charge ", len(b.charges)+1)
	}
	return b.charges[key], nil
}

func (b *bank) require(t testing.TB, requests, charges int) {
	t.Helper()
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.requests != requests || len(b.charges) != charges {
		t.Errorf("%d requests and %d charges, want %d and %d", b.requests, len(b.charges), requests, charges)
	}
}

// pay delivers an event that charges a card, and records that.
func pay(db *gorm.DB, b *bank, id string, end error, opts ...idempotency.Option) (string, *idempotency.Result, error) {
	var charge string
	return idempotency.DoValue(db, "s", id, nil, func(tx *gorm.DB) (string, error) {
		return charge, errors.Join(placeOrderWithoutAnswer(tx, id), end)
	}, append(opts, idempotency.WithBefore(func(ctx context.Context, key string) (err error) {
		charge, err = b.charge(ctx, key)
		return err
	}))...)
}

// The work before the transaction holds no connection, has the same key at each attempt, and is not done for an event
// that has taken effect.
func TestWorkBeforeTheTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, b := open(t, setup{}), &bank{fail: errUndone}
		_, _, err := pay(db, b, "e", nil)
		requireErrorIs(t, err, errUndone)
		b.fail = nil
		_, _, err = pay(db, b, "e", errUndone)
		requireErrorIs(t, err, errUndone)
		requireEffects(t, db, "e", 0)
		for range 2 {
			charge, _, err := pay(db, b, "e", nil)
			if charge != "charge 1" || err != nil {
				t.Errorf("told %q, %v", charge, err)
			}
		}
		b.require(t, 3, 1)
		requireEffects(t, db, "e", 1)
		_, err = idempotency.Do(db, "s", "e", []byte("other"), unwanted(t), idempotency.WithBefore(func(context.Context, string) error {
			t.Error("it runs for another payload")
			return nil
		}))
		requireErrorIs(t, err, idempotency.ErrDigestMismatch)
		if testdb.Of(t).Has(testdb.FailureLog) { // The writer of the failures table uses a connection too.
			awaitFailureRows(t, db, "times = 3", 1)
			requireIdle(t, db)
		}
		pool, _ := db.DB()
		_, err = idempotency.Do(db, "s", "keys", nil, placeOrder("keys"), idempotency.WithBefore(func(_ context.Context, key string) error {
			if used := pool.Stats().InUse; used != 0 || len(key) != 36 {
				t.Errorf("%d connections are in use, and the key is %q", used, key)
			}
			return nil
		}))
		requireErrorIs(t, err, nil)
		if _, err := idempotency.Replay(db, "s", "new", nil, idempotency.WithBefore(func(context.Context, string) error {
			t.Error("it runs for a replay")
			return nil
		})); !errors.Is(err, idempotency.ErrKeyNotFound) {
			t.Errorf("replay: %v", err)
		}
	})
}

// Deliveries of one process wait for the one that is at the bank. Those that do not wait are told at once. Another
// process asks the bank too.
func TestDuplicatesWaitForTheWorkBefore(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn, b := testdb.Of(t).DSN(t), &bank{open: make(chan struct{})}
		processes := []*gorm.DB{open(t, setup{dsn: dsn, conns: 4}), open(t, setup{dsn: dsn, conns: 4})}
		var storm sync.WaitGroup
		for n := range 20 {
			storm.Go(func() {
				if charge, _, err := pay(processes[n%2], b, "e", nil, idempotency.WithWait(never)); charge != "charge 1" || err != nil {
					t.Errorf("told %q, %v", charge, err)
				}
			})
		}
		eventually(t, "both processes are at the bank", func() bool {
			b.mu.Lock()
			defer b.mu.Unlock()
			return b.requests == 2
		})
		for _, db := range processes {
			_, _, err := pay(db, b, "e", nil, idempotency.WithWait(0))
			requireErrorIs(t, err, idempotency.ErrInFlight)
		}
		close(b.open)
		storm.Wait()
		b.require(t, 2, 1)
		requireEffects(t, processes[0], "e", 1)
	})
}

// What would happen again with the work before the transaction is refused, and so is that work where the transaction
// has begun.
func TestWorkBeforeTheTransactionIsRefused(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t, setup{})
		for name, test := range map[string]struct {
			do   func(ctx context.Context) error
			want error
		}{
			"write":                    {func(ctx context.Context) error { return placeOrderWithoutAnswer(db.WithContext(ctx), "x") }, idempotency.ErrRefused},
			"write, context forgotten": {func(context.Context) error { return placeOrderWithoutAnswer(db, "x") }, idempotency.ErrRefused},
			"write, error swallowed":   {func(context.Context) error { _ = placeOrderWithoutAnswer(db, "x"); return nil }, idempotency.ErrRefused},
			"write in a transaction": {func(ctx context.Context) error {
				return db.WithContext(ctx).Transaction(func(tx *gorm.DB) error { return placeOrderWithoutAnswer(tx, "x") })
			}, idempotency.ErrRefused},
			"the same key": {func(ctx context.Context) error {
				_, err := idempotency.Do(db.WithContext(ctx), "s", "e", nil, placeOrder("x"))
				return err
			}, idempotency.ErrRefused},
			"a read": {func(ctx context.Context) error { return db.WithContext(ctx).Find(&[]order{}).Error }, nil},
			"a write outside, as meant": {func(ctx context.Context) error {
				return placeOrderWithoutAnswer(db.WithContext(idempotency.WithoutScope(ctx)), "outside")
			}, nil},
		} {
			_, err := idempotency.Do(db, "s", name, nil, placeOrder(name), idempotency.WithBefore(func(ctx context.Context, _ string) error { return test.do(ctx) }))
			if !errors.Is(err, test.want) {
				t.Errorf("%s: %v, want %v", name, err, test.want)
			}
		}
		requireEffects(t, db, "x", 0)
		requireEffects(t, db, "outside", 1)

		option := idempotency.WithBefore(func(context.Context, string) error { t.Error("it runs"); return nil })
		requireErrorIs(t, db.Transaction(func(tx *gorm.DB) error {
			_, err := idempotency.Do(tx, "s", "joined", nil, unwanted(t), option)
			return err
		}), idempotency.ErrUnsupported)
		_, err := idempotency.DoBatch(db, "s", eventsOf("a"), placeOrders, option)
		requireErrorIs(t, err, idempotency.ErrUnsupported)
	})
}

// After a panic before the transaction the next delivery goes on.
func TestWorkBeforeTheTransactionPanics(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		seen := &observations{}
		db := open(t, setup{config: idempotency.Config{Observe: seen.add}})
		func() {
			defer func() {
				if recover() != secret {
					t.Error("the panic is lost")
				}
			}()
			_, _ = idempotency.Do(db, "s", "e", nil, unwanted(t), idempotency.WithBefore(func(context.Context, string) error { panic(secret) }))
		}()
		if len(seen.all) != 1 || seen.all[0].Kind != idempotency.Failed {
			t.Errorf("observed %+v", seen.all)
		}
		execute(t, db, "e")
	})
}

func TestResultOfWithBeforeIsRecordedAfterTheCallerHasGone(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t, setup{})
		for name, deliver := range map[string]func(ctx context.Context, id string, before idempotency.Option) error{
			"Do": func(ctx context.Context, id string, before idempotency.Option) error {
				_, err := idempotency.Do(db.WithContext(ctx), "s", id, nil, write, before)
				return err
			},
			"Handler": func(ctx context.Context, id string, before idempotency.Option) error {
				return postEvent(ctx, id, webhook.Handler(db, trustedSender, func(tx *gorm.DB, _ webhook.Event) error { return write(tx) }, before))
			},
			"EventID": func(ctx context.Context, id string, before idempotency.Option) error {
				return postEvent(ctx, id, webhook.EventID(db, trustedSender, before)(asHTTPHandler(db, write)))
			},
		} {
			ctx, disconnect := context.WithCancel(t.Context())
			requireError(t, deliver(ctx, name, idempotency.WithBefore(func(ctx context.Context, _ string) error {
				disconnect()
				<-ctx.Done()
				return nil
			})), nil)
		}
		requireEffects(t, db, "e", 3)
	})
}

func TestWaitForTheWriterRestartsAfterWithBefore(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, commit := openLockedWallet(t, setup{})
		mustExec(t, db, "PRAGMA busy_timeout = 0")
		const wait = 2 * time.Second
		_, err := idempotency.Do(db, "s", "e", nil, write, idempotency.WithWait(wait), idempotency.WithBefore(func(context.Context, string) error {
			time.Sleep(wait)
			time.AfterFunc(50*time.Millisecond, commit)
			return nil
		}))
		requireError(t, err, nil)
	}, testdb.SQLite)
}
