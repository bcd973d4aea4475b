package tests

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// paymentGateway is a fake payment provider that charges once per idempotency key.
type paymentGateway struct {
	mu       sync.Mutex
	requests int
	charges  map[string]string
	err      error
	// If proceed is not nil, charge blocks until it is closed.
	proceed chan struct{}
}

func (gateway *paymentGateway) charge(_ context.Context, key string) (string, error) {
	gateway.mu.Lock()
	gateway.requests++
	gateway.mu.Unlock()
	if gateway.proceed != nil {
		<-gateway.proceed
	}
	gateway.mu.Lock()
	defer gateway.mu.Unlock()
	if gateway.err != nil {
		return "", gateway.err
	}
	if gateway.charges == nil {
		gateway.charges = make(map[string]string)
	}
	if gateway.charges[key] == "" {
		gateway.charges[key] = fmt.Sprint("charge ", len(gateway.charges)+1)
	}
	return gateway.charges[key], nil
}

func (gateway *paymentGateway) assertCounts(t testing.TB, requests, charges int) {
	t.Helper()
	gateway.mu.Lock()
	defer gateway.mu.Unlock()
	if gateway.requests != requests || len(gateway.charges) != charges {
		t.Errorf("got %d requests and %d charges, want %d and %d", gateway.requests, len(gateway.charges), requests, charges)
	}
}

// pay delivers an event that charges a card in WithBefore, and records the charge in its handler.
func pay(db *gorm.DB, gateway *paymentGateway, id string, handlerErr error, opts ...idempotency.Option) (string, *idempotency.Result, error) {
	var charge string
	chargeCard := idempotency.WithBefore(func(ctx context.Context, key string) (err error) {
		charge, err = gateway.charge(ctx, key)
		return err
	})
	recordCharge := func(tx *gorm.DB) (string, error) {
		return charge, errors.Join(insertOrder(tx, id), handlerErr)
	}
	return idempotency.DoValue(db, "s", id, nil, recordCharge, append(opts, chargeCard)...)
}

// The WithBefore function holds no connection, receives the same key on every attempt, and does not run for an event
// that has been processed.
func TestWithBeforeRunsOnlyForUnprocessedEvents(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		gateway := &paymentGateway{err: errRollback}
		_, _, err := pay(db, gateway, "e", nil)
		assertError(t, err, errRollback)
		gateway.err = nil
		_, _, err = pay(db, gateway, "e", errRollback)
		assertError(t, err, errRollback)
		assertOrderCount(t, db, "e", 0)
		for range 2 {
			charge, _, err := pay(db, gateway, "e", nil)
			if charge != "charge 1" || err != nil {
				t.Errorf("got %q, %v; want charge 1", charge, err)
			}
		}
		gateway.assertCounts(t, 3, 1)
		assertOrderCount(t, db, "e", 1)
		_, err = idempotency.Do(db, "s", "e", []byte("other"), mustNotRun(t), idempotency.WithBefore(func(context.Context, string) error {
			t.Error("WithBefore ran for a different payload")
			return nil
		}))
		assertError(t, err, idempotency.ErrDigestMismatch)
		// The writer of the failures table uses a connection too.
		awaitFailureRows(t, db, "times = 3", 1)
		requirePoolIdle(t, db)
		pool, _ := db.DB()
		_, err = idempotency.Do(db, "s", "keys", nil, placeOrder("keys"), idempotency.WithBefore(func(_ context.Context, key string) error {
			if used := pool.Stats().InUse; used != 0 || len(key) != 36 {
				t.Errorf("got %d connections in use and key %q, want 0 and a key of 36 characters", used, key)
			}
			return nil
		}))
		assertNoError(t, err)
		if _, err := idempotency.Replay(db, "s", "new", nil, idempotency.WithBefore(func(context.Context, string) error {
			t.Error("WithBefore ran for Replay")
			return nil
		})); !errors.Is(err, idempotency.ErrKeyNotFound) {
			t.Errorf("Replay: got %v, want ErrKeyNotFound", err)
		}
	})
}

// Duplicates in one process wait for the delivery that is calling the gateway, or get ErrInFlight immediately if their
// wait is zero. Another process calls the gateway too.
func TestDuplicatesWaitForWithBefore(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		gateway := &paymentGateway{proceed: make(chan struct{})}
		processes := []*gorm.DB{openDB(t, dbOptions{dsn: dsn, maxConns: 4}), openDB(t, dbOptions{dsn: dsn, maxConns: 4})}
		var callers sync.WaitGroup
		for n := range 20 {
			callers.Go(func() {
				if charge, _, err := pay(processes[n%2], gateway, "e", nil, idempotency.WithWait(longTimeout)); charge != "charge 1" || err != nil {
					t.Errorf("got %q, %v; want charge 1", charge, err)
				}
			})
		}
		eventually(t, "both processes are calling the gateway", func() bool {
			gateway.mu.Lock()
			defer gateway.mu.Unlock()
			return gateway.requests == 2
		})
		for _, db := range processes {
			_, _, err := pay(db, gateway, "e", nil, idempotency.WithWait(0))
			assertError(t, err, idempotency.ErrInFlight)
		}
		close(gateway.proceed)
		callers.Wait()
		gateway.assertCounts(t, 2, 1)
		assertOrderCount(t, processes[0], "e", 1)
	})
}

// Writes in a WithBefore function are rejected, because a retry would repeat them. WithBefore itself is rejected in
// joined calls and batches.
func TestWithBeforeRejectsWritesAndUnsupportedCalls(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		for name, test := range map[string]struct {
			do   func(ctx context.Context) error
			want error
		}{
			"write": {
				do:   func(ctx context.Context) error { return insertOrder(db.WithContext(ctx), "x") },
				want: idempotency.ErrRefused,
			},
			"write, context forgotten": {
				do:   func(context.Context) error { return insertOrder(db, "x") },
				want: idempotency.ErrRefused,
			},
			"write, error swallowed": {
				do: func(context.Context) error {
					_ = insertOrder(db, "x")
					return nil
				},
				want: idempotency.ErrRefused,
			},
			"write in a transaction": {
				do: func(ctx context.Context) error {
					return db.WithContext(ctx).Transaction(func(tx *gorm.DB) error { return insertOrder(tx, "x") })
				},
				want: idempotency.ErrRefused,
			},
			"the same key": {
				do: func(ctx context.Context) error {
					_, err := idempotency.Do(db.WithContext(ctx), "s", "e", nil, placeOrder("x"))
					return err
				},
				want: idempotency.ErrRefused,
			},
			"a read": {do: func(ctx context.Context) error { return db.WithContext(ctx).Find(&[]order{}).Error }},
			"a write with WithoutScope": {do: func(ctx context.Context) error {
				return insertOrder(db.WithContext(idempotency.WithoutScope(ctx)), "outside")
			}},
		} {
			_, err := idempotency.Do(db, "s", name, nil, placeOrder(name), idempotency.WithBefore(func(ctx context.Context, _ string) error {
				return test.do(ctx)
			}))
			if !errors.Is(err, test.want) {
				t.Errorf("%s: got %v, want %v", name, err, test.want)
			}
		}
		assertOrderCount(t, db, "x", 0)
		assertOrderCount(t, db, "outside", 1)

		option := idempotency.WithBefore(func(context.Context, string) error {
			t.Error("WithBefore ran, want it to be rejected")
			return nil
		})
		assertError(t, db.Transaction(func(tx *gorm.DB) error {
			_, err := idempotency.Do(tx, "s", "joined", nil, mustNotRun(t), option)
			return err
		}), idempotency.ErrUnsupported)
		_, err := idempotency.DoBatch(db, "s", eventsOf("a"), placeOrders, option)
		assertError(t, err, idempotency.ErrUnsupported)
	}, testdb.GoroutineFallback)
}

// After a panic in the WithBefore function, the next delivery is processed.
func TestPanicInWithBeforeReleasesKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		observed := &observationRecorder{}
		db := openDB(t, dbOptions{config: idempotency.Config{Observe: observed.add}})
		func() {
			defer func() {
				if recover() != secret {
					t.Error("the panic did not reach the caller")
				}
			}()
			_, _ = idempotency.Do(db, "s", "e", nil, mustNotRun(t), idempotency.WithBefore(func(context.Context, string) error {
				panic(secret)
			}))
		}()
		if len(observed.all) != 1 || observed.all[0].Kind != idempotency.Failed {
			t.Errorf("got observations %+v, want 1 failure", observed.all)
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
				return postEvent(ctx, id, webhook.Handler(db, trustedSender, func(tx *gorm.DB, _ webhook.Event) error {
					return writeOrder(tx)
				}, before))
			},
			"EventID": func(ctx context.Context, id string, before idempotency.Option) error {
				return postEvent(ctx, id, webhook.EventID(db, trustedSender, before)(asHTTPHandler(db, writeOrder)))
			},
		} {
			ctx, disconnect := context.WithCancel(t.Context())
			requireNoError(t, deliver(ctx, name, idempotency.WithBefore(func(ctx context.Context, _ string) error {
				disconnect()
				<-ctx.Done()
				return nil
			})))
		}
		assertOrderCount(t, db, "e", 3)
	})
}

func TestContextOfWithBeforeDoesNotLeadOutOfTheTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		var saved *gorm.DB
		save := idempotency.WithBefore(func(ctx context.Context, _ string) error {
			saved = db.WithContext(ctx)
			return nil
		})
		for _, result := range []error{errRollback, nil} {
			_, err := idempotency.Do(db, "s", "e", nil, func(*gorm.DB) error {
				assertNoError(t, writeOrder(saved))
				return result
			}, save)
			requireError(t, err, result)
		}
		assertOrderCount(t, db, "e", 1)
	}, testdb.GoroutineFallback)
}

// A consumer that paused would repeat the function's external call indefinitely.
func TestRejectedWriteCountsAsAnAttempt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		write := idempotency.WithBefore(func(ctx context.Context, _ string) error { return writeOrder(db.WithContext(ctx)) })
		_, err := idempotency.Do(db, "s", "e", nil, mustNotRun(t), write)
		requireError(t, err, idempotency.ErrRefused)
		if got := idempotency.Decide(err); got != idempotency.Retry {
			t.Errorf("got the decision %s, want retry", got)
		}
	})
}
