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

// paymentGateway charges once for each key, as banks do.
type paymentGateway struct {
	mu       sync.Mutex
	requests int
	charges  map[string]string
	err      error
	proceed  chan struct{} // closed when it answers; nil: at once
}

func (b *paymentGateway) charge(_ context.Context, key string) (string, error) {
	b.mu.Lock()
	b.requests++
	b.mu.Unlock()
	if b.proceed != nil {
		<-b.proceed
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.err != nil {
		return "", b.err
	}
	if b.charges == nil {
		b.charges = make(map[string]string)
	}
	if b.charges[key] == "" {
		b.charges[key] = fmt.Sprint("charge ", len(b.charges)+1)
	}
	return b.charges[key], nil
}

func (b *paymentGateway) assertCounts(t testing.TB, requests, charges int) {
	t.Helper()
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.requests != requests || len(b.charges) != charges {
		t.Errorf("%d requests and %d charges, want %d and %d", b.requests, len(b.charges), requests, charges)
	}
}

// pay delivers an event that charges a card, and records that.
func pay(db *gorm.DB, b *paymentGateway, id string, end error, opts ...idempotency.Option) (string, *idempotency.Result, error) {
	var charge string
	return idempotency.DoValue(db, "s", id, nil, func(tx *gorm.DB) (string, error) {
		return charge, errors.Join(insertOrder(tx, id), end)
	}, append(opts, idempotency.WithBefore(func(ctx context.Context, key string) (err error) {
		charge, err = b.charge(ctx, key)
		return err
	}))...)
}

// The work before the transaction holds no connection, has the same key at each attempt, and is not done for an event
// that has taken effect.
func TestWithBeforeRunsOnlyForUnprocessedEvents(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, b := openDB(t, dbOptions{}), &paymentGateway{err: errRollback}
		_, _, err := pay(db, b, "e", nil)
		assertError(t, err, errRollback)
		b.err = nil
		_, _, err = pay(db, b, "e", errRollback)
		assertError(t, err, errRollback)
		assertOrderCount(t, db, "e", 0)
		for range 2 {
			charge, _, err := pay(db, b, "e", nil)
			if charge != "charge 1" || err != nil {
				t.Errorf("told %q, %v", charge, err)
			}
		}
		b.assertCounts(t, 3, 1)
		assertOrderCount(t, db, "e", 1)
		_, err = idempotency.Do(db, "s", "e", []byte("other"), mustNotRun(t), idempotency.WithBefore(func(context.Context, string) error {
			t.Error("it runs for another payload")
			return nil
		}))
		assertError(t, err, idempotency.ErrDigestMismatch)
		if testdb.Of(t).Has(testdb.FailureLog) { // The writer of the failures table uses a connection too.
			awaitFailureRows(t, db, "times = 3", 1)
			requirePoolIdle(t, db)
		}
		pool, _ := db.DB()
		_, err = idempotency.Do(db, "s", "keys", nil, placeOrder("keys"), idempotency.WithBefore(func(_ context.Context, key string) error {
			if used := pool.Stats().InUse; used != 0 || len(key) != 36 {
				t.Errorf("%d connections are in use, and the key is %q", used, key)
			}
			return nil
		}))
		assertError(t, err, nil)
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
func TestDuplicatesWaitForWithBefore(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn, b := testdb.Of(t).DSN(t), &paymentGateway{proceed: make(chan struct{})}
		processes := []*gorm.DB{openDB(t, dbOptions{dsn: dsn, maxConns: 4}), openDB(t, dbOptions{dsn: dsn, maxConns: 4})}
		var storm sync.WaitGroup
		for n := range 20 {
			storm.Go(func() {
				if charge, _, err := pay(processes[n%2], b, "e", nil, idempotency.WithWait(longTimeout)); charge != "charge 1" || err != nil {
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
			assertError(t, err, idempotency.ErrInFlight)
		}
		close(b.proceed)
		storm.Wait()
		b.assertCounts(t, 2, 1)
		assertOrderCount(t, processes[0], "e", 1)
	})
}

// What would happen again with the work before the transaction is refused, and so is that work where the transaction
// has begun.
func TestWithBeforeRejectsWritesAndUnsupportedCalls(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		for name, test := range map[string]struct {
			do   func(ctx context.Context) error
			want error
		}{
			"write":                    {func(ctx context.Context) error { return insertOrder(db.WithContext(ctx), "x") }, idempotency.ErrRefused},
			"write, context forgotten": {func(context.Context) error { return insertOrder(db, "x") }, idempotency.ErrRefused},
			"write, error swallowed":   {func(context.Context) error { _ = insertOrder(db, "x"); return nil }, idempotency.ErrRefused},
			"write in a transaction": {func(ctx context.Context) error {
				return db.WithContext(ctx).Transaction(func(tx *gorm.DB) error { return insertOrder(tx, "x") })
			}, idempotency.ErrRefused},
			"the same key": {func(ctx context.Context) error {
				_, err := idempotency.Do(db.WithContext(ctx), "s", "e", nil, placeOrder("x"))
				return err
			}, idempotency.ErrRefused},
			"a read": {func(ctx context.Context) error { return db.WithContext(ctx).Find(&[]order{}).Error }, nil},
			"a write outside, as meant": {func(ctx context.Context) error {
				return insertOrder(db.WithContext(idempotency.WithoutScope(ctx)), "outside")
			}, nil},
		} {
			_, err := idempotency.Do(db, "s", name, nil, placeOrder(name), idempotency.WithBefore(func(ctx context.Context, _ string) error { return test.do(ctx) }))
			if !errors.Is(err, test.want) {
				t.Errorf("%s: %v, want %v", name, err, test.want)
			}
		}
		assertOrderCount(t, db, "x", 0)
		assertOrderCount(t, db, "outside", 1)

		option := idempotency.WithBefore(func(context.Context, string) error { t.Error("it runs"); return nil })
		assertError(t, db.Transaction(func(tx *gorm.DB) error {
			_, err := idempotency.Do(tx, "s", "joined", nil, mustNotRun(t), option)
			return err
		}), idempotency.ErrUnsupported)
		_, err := idempotency.DoBatch(db, "s", eventsOf("a"), placeOrders, option)
		assertError(t, err, idempotency.ErrUnsupported)
	})
}

// After a panic before the transaction the next delivery goes on.
func TestPanicInWithBeforeReleasesKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		seen := &observationRecorder{}
		db := openDB(t, dbOptions{config: idempotency.Config{Observe: seen.add}})
		func() {
			defer func() {
				if recover() != secret {
					t.Error("the panic is lost")
				}
			}()
			_, _ = idempotency.Do(db, "s", "e", nil, mustNotRun(t), idempotency.WithBefore(func(context.Context, string) error { panic(secret) }))
		}()
		if len(seen.all) != 1 || seen.all[0].Kind != idempotency.Failed {
			t.Errorf("observed %+v", seen.all)
		}
		requireProcessed(t, db, "e")
	})
}

func TestResultOfWithBeforeIsRecordedAfterDisconnect(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		for name, deliver := range map[string]func(ctx context.Context, id string, before idempotency.Option) error{
			"Do": func(ctx context.Context, id string, before idempotency.Option) error {
				_, err := idempotency.Do(db.WithContext(ctx), "s", id, nil, writeOrder, before)
				return err
			},
			"Handler": func(ctx context.Context, id string, before idempotency.Option) error {
				return postEvent(ctx, id, webhook.Handler(db, trustedSender, func(tx *gorm.DB, _ webhook.Event) error { return writeOrder(tx) }, before))
			},
			"EventID": func(ctx context.Context, id string, before idempotency.Option) error {
				return postEvent(ctx, id, webhook.EventID(db, trustedSender, before)(asHTTPHandler(db, writeOrder)))
			},
		} {
			ctx, disconnect := context.WithCancel(t.Context())
			requireError(t, deliver(ctx, name, idempotency.WithBefore(func(ctx context.Context, _ string) error {
				disconnect()
				<-ctx.Done()
				return nil
			})), nil)
		}
		assertOrderCount(t, db, "e", 3)
	})
}

func TestWaitForTheWriterRestartsAfterWithBefore(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, commit := openLockedWallet(t, dbOptions{})
		mustExec(t, db, "PRAGMA busy_timeout = 0")
		const wait = 2 * time.Second
		_, err := idempotency.Do(db, "s", "e", nil, writeOrder, idempotency.WithWait(wait), idempotency.WithBefore(func(context.Context, string) error {
			time.Sleep(wait)
			time.AfterFunc(50*time.Millisecond, commit)
			return nil
		}))
		requireError(t, err, nil)
	}, testdb.SQLite)
}
