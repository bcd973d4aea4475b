package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/riverqueue/river"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/examples/shop"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestFailedEventsAreRetriedWithoutTheirProvider(t *testing.T) {
	t.Parallel()
	gormDB := openShop(t)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if orders, err := runInbox(ctx, gormDB); orders != 30 || err != nil {
		t.Errorf("got %d orders, want 30; %v", orders, err)
	}
}

func TestInboxProcessesAnEventOnce(t *testing.T) {
	t.Parallel()
	gormDB := openShop(t)
	var fixed atomic.Bool
	in := &Inbox{gormDB: gormDB, sender: webhook.Stripe(secret), handle: func(tx *gorm.DB, event webhook.Event) error {
		if err := tx.Create(&shop.Order{Customer: event.ID}).Error; err != nil || fixed.Load() {
			return err
		}
		return idempotency.Permanent(errors.New("a bug"))
	}}
	workers := river.NewWorkers()
	river.AddWorker(workers, in)
	jobs, err := startWorkers(t.Context(), gormDB, workers)
	if err != nil {
		t.Fatal(err)
	}
	defer jobs.Stop(t.Context())
	deliver := func(request *http.Request) int {
		w := httptest.NewRecorder()
		in.Endpoint(jobs).ServeHTTP(w, request)
		return w.Code
	}

	if status := deliver(gormtest.Stripe(1, 1).Request("whsec_wrong")); status == http.StatusOK {
		t.Error("a request with a wrong signature was acknowledged")
	}
	deliver(gormtest.Stripe(1, 1).Request(secret))
	assertFinished(t, gormDB, 0, "cancelled")

	// Stripe's redeliveries differ in a field that the digest ignores.
	fixed.Store(true)
	deliver(gormtest.Stripe(1, 2).Request(secret))
	deliver(gormtest.Stripe(1, 3).Request(secret))
	assertFinished(t, gormDB, 1, "cancelled", "completed", "completed")

	changed := gormtest.Stripe(1, 1)
	changed.Body = bytes.Replace(changed.Body, []byte("4200"), []byte("1"), 1)
	deliver(changed.Request(secret))
	assertFinished(t, gormDB, 1, "cancelled", "completed", "completed", "cancelled")
}

func TestJobResult(t *testing.T) {
	t.Parallel()
	failure := errors.New("out of tea")
	for _, test := range []struct {
		err  error
		age  time.Duration
		want error
	}{
		{},
		{err: idempotency.ErrSkip},
		{err: failure, want: failure},
		{err: idempotency.ErrDigestMismatch, want: river.JobCancel(idempotency.ErrDigestMismatch)},
		{err: idempotency.ErrInFlight, want: river.JobSnooze(time.Second)},
		{err: idempotency.ErrInFlight, age: maxPause, want: idempotency.ErrInFlight},
	} {
		if got := jobResult(test.err, test.age); fmt.Sprint(got) != fmt.Sprint(test.want) {
			t.Errorf("%v after %v: got %v, want %v", test.err, test.age, got, test.want)
		}
	}
}

func openShop(t *testing.T) *gorm.DB {
	t.Helper()
	gormDB := gormtest.Open(t)
	if err := gormDB.AutoMigrate(&shop.Order{}); err != nil {
		t.Fatal(err)
	}
	return gormDB
}

// assertFinished waits until the jobs have the given states, and checks the number of orders.
func assertFinished(t *testing.T, gormDB *gorm.DB, wantOrders int64, wantStates ...string) {
	t.Helper()
	var states []string
	for deadline := time.Now().Add(time.Minute); !slices.Equal(states, wantStates); time.Sleep(10 * time.Millisecond) {
		err := gormDB.Table("river_job").Order("id").Pluck("state", &states).Error
		if err != nil || time.Now().After(deadline) {
			t.Fatalf("got the states %q, want %q; %v", states, wantStates, err)
		}
	}
	var orders int64
	if err := gormDB.Model(&shop.Order{}).Count(&orders).Error; orders != wantOrders || err != nil {
		t.Fatalf("got %d orders, want %d; %v", orders, wantOrders, err)
	}
}
