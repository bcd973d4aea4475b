package claims

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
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
		return charge, errors.Join(fixture.InsertOrder(tx, id), handlerErr)
	}
	return idempotency.DoValue(db, "s", id, nil, recordCharge, append(opts, chargeCard)...)
}

// The WithBefore function holds no connection, receives the same key on every attempt, and does not run for an event
// that has been processed.
func TestWithBeforeRunsOnlyForUnprocessedEvents(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		gateway := &paymentGateway{err: fixture.ErrRollback}
		_, _, err := pay(db, gateway, "e", nil)
		fixture.AssertError(t, err, fixture.ErrRollback)
		gateway.err = nil
		_, _, err = pay(db, gateway, "e", fixture.ErrRollback)
		fixture.AssertError(t, err, fixture.ErrRollback)
		fixture.AssertOrderCount(t, db, "e", 0)
		for range 2 {
			charge, _, err := pay(db, gateway, "e", nil)
			if charge != "charge 1" || err != nil {
				t.Errorf("got %q, %v; want charge 1", charge, err)
			}
		}
		gateway.assertCounts(t, 3, 1)
		fixture.AssertOrderCount(t, db, "e", 1)
		_, err = idempotency.Do(db, "s", "e", []byte("other"), fixture.MustNotRun(t), idempotency.WithBefore(func(context.Context, string) error {
			t.Error("WithBefore ran for a different payload")
			return nil
		}))
		fixture.AssertError(t, err, idempotency.ErrDigestMismatch)
		// The writer of the failures table uses a connection too.
		fixture.AwaitFailureRows(t, db, "times = 3", 1)
		fixture.RequirePoolIdle(t, db)
		pool, _ := db.DB()
		_, err = idempotency.Do(db, "s", "keys", nil, fixture.PlaceOrder("keys"), idempotency.WithBefore(func(_ context.Context, key string) error {
			const want = "bc9e7999-b7b9-8197-b005-f96d22cefdac" // Other services remember the key, so it must never change.
			if used := pool.Stats().InUse; used != 0 || key != want {
				t.Errorf("got %d connections in use and key %q, want 0 and %q", used, key, want)
			}
			return nil
		}))
		fixture.AssertNoError(t, err)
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
		processes := []*gorm.DB{fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, MaxConns: 4}), fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, MaxConns: 4})}
		var callers sync.WaitGroup
		for n := range 20 {
			callers.Go(func() {
				if charge, _, err := pay(processes[n%2], gateway, "e", nil, idempotency.WithWait(fixture.LongTimeout)); charge != "charge 1" || err != nil {
					t.Errorf("got %q, %v; want charge 1", charge, err)
				}
			})
		}
		fixture.Eventually(t, "both processes are calling the gateway", func() bool {
			gateway.mu.Lock()
			defer gateway.mu.Unlock()
			return gateway.requests == 2
		})
		for _, db := range processes {
			_, _, err := pay(db, gateway, "e", nil, idempotency.WithWait(0))
			fixture.AssertError(t, err, idempotency.ErrInFlight)
		}
		close(gateway.proceed)
		callers.Wait()
		gateway.assertCounts(t, 2, 1)
		fixture.AssertOrderCount(t, processes[0], "e", 1)
	})
}

// Writes in a WithBefore function are rejected, because a retry would repeat them. WithBefore itself is rejected in
// joined calls and batches.
func TestWithBeforeRejectsWritesAndUnsupportedCalls(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, test := range map[string]struct {
			do   func(ctx context.Context) error
			want error
		}{
			"write": {
				do:   func(ctx context.Context) error { return fixture.InsertOrder(db.WithContext(ctx), "x") },
				want: idempotency.ErrRefused,
			},
			"write, context forgotten": {
				do:   func(context.Context) error { return fixture.InsertOrder(db, "x") },
				want: idempotency.ErrRefused,
			},
			"write, error swallowed": {
				do: func(context.Context) error {
					_ = fixture.InsertOrder(db, "x")
					return nil
				},
				want: idempotency.ErrRefused,
			},
			"write in a transaction": {
				do: func(ctx context.Context) error {
					return db.WithContext(ctx).Transaction(func(tx *gorm.DB) error { return fixture.InsertOrder(tx, "x") })
				},
				want: idempotency.ErrRefused,
			},
			"the same key": {
				do: func(ctx context.Context) error {
					_, err := idempotency.Do(db.WithContext(ctx), "s", "e", nil, fixture.PlaceOrder("x"))
					return err
				},
				want: idempotency.ErrRefused,
			},
			"a read": {do: func(ctx context.Context) error { return db.WithContext(ctx).Find(&[]fixture.Order{}).Error }},
			"a write with WithoutScope": {do: func(ctx context.Context) error {
				return fixture.InsertOrder(db.WithContext(idempotency.WithoutScope(ctx)), "outside")
			}},
		} {
			_, err := idempotency.Do(db, "s", name, nil, fixture.PlaceOrder(name), idempotency.WithBefore(func(ctx context.Context, _ string) error {
				return test.do(ctx)
			}))
			if !errors.Is(err, test.want) {
				t.Errorf("%s: got %v, want %v", name, err, test.want)
			}
		}
		fixture.AssertOrderCount(t, db, "x", 0)
		fixture.AssertOrderCount(t, db, "outside", 1)

		option := idempotency.WithBefore(func(context.Context, string) error {
			t.Error("WithBefore ran, want it to be rejected")
			return nil
		})
		fixture.AssertError(t, db.Transaction(func(tx *gorm.DB) error {
			_, err := idempotency.Do(tx, "s", "joined", nil, fixture.MustNotRun(t), option)
			return err
		}), idempotency.ErrUnsupported)
		_, err := idempotency.DoBatch(db, "s", fixture.EventsOf("a"), fixture.PlaceOrders, option)
		fixture.AssertError(t, err, idempotency.ErrUnsupported)
	}, testdb.GoroutineFallback)
}

// After a panic in the WithBefore function, the next delivery is processed.
func TestPanicInWithBeforeReleasesKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		observed := &fixture.ObservationRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Observe: observed.Add}})
		func() {
			defer func() {
				if recover() != fixture.Secret {
					t.Error("the panic did not reach the caller")
				}
			}()
			_, _ = idempotency.Do(db, "s", "e", nil, fixture.MustNotRun(t), idempotency.WithBefore(func(context.Context, string) error {
				panic(fixture.Secret)
			}))
		}()
		if len(observed.All) != 1 || observed.All[0].Kind != idempotency.Failed {
			t.Errorf("got observations %+v, want 1 failure", observed.All)
		}
		fixture.RequireProcessed(t, db, "e")
	})
}

func TestResultOfWithBeforeIsRecordedAfterDisconnect(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, deliver := range map[string]func(ctx context.Context, id string, before idempotency.Option) error{
			"Do": func(ctx context.Context, id string, before idempotency.Option) error {
				_, err := idempotency.Do(db.WithContext(ctx), "s", id, nil, fixture.WriteOrder, before)
				return err
			},
			"Handler": func(ctx context.Context, id string, before idempotency.Option) error {
				return fixture.PostEvent(ctx, id, webhook.Handler(db, fixture.TrustedSender, func(tx *gorm.DB, _ webhook.Event) error {
					return fixture.WriteOrder(tx)
				}, before))
			},
			"EventID": func(ctx context.Context, id string, before idempotency.Option) error {
				return fixture.PostEvent(ctx, id, webhook.EventID(db, fixture.TrustedSender, before)(fixture.AsHTTPHandler(db, fixture.WriteOrder)))
			},
		} {
			ctx, disconnect := context.WithCancel(t.Context())
			fixture.RequireNoError(t, deliver(ctx, name, idempotency.WithBefore(func(ctx context.Context, _ string) error {
				disconnect()
				<-ctx.Done()
				return nil
			})))
		}
		fixture.AssertOrderCount(t, db, "e", 3)
	})
}

func TestContextOfWithBeforeDoesNotLeadOutOfTheTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		var saved *gorm.DB
		save := idempotency.WithBefore(func(ctx context.Context, _ string) error {
			saved = db.WithContext(ctx)
			return nil
		})
		for _, result := range []error{fixture.ErrRollback, nil} {
			_, err := idempotency.Do(db, "s", "e", nil, func(*gorm.DB) error {
				fixture.AssertNoError(t, fixture.WriteOrder(saved))
				return result
			}, save)
			fixture.RequireError(t, err, result)
		}
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.GoroutineFallback)
}

// A consumer that paused would repeat the function's external call indefinitely.
func TestRejectedWriteCountsAsAnAttempt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		write := idempotency.WithBefore(func(ctx context.Context, _ string) error { return fixture.WriteOrder(db.WithContext(ctx)) })
		_, err := idempotency.Do(db, "s", "e", nil, fixture.MustNotRun(t), write)
		fixture.RequireError(t, err, idempotency.ErrRefused)
		if got := idempotency.Decide(err); got != idempotency.Retry {
			t.Errorf("got the decision %s, want retry", got)
		}
	})
}
