package idempotencyotel

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gorm-idempotency/idempotency/doctor"
)

// scriptedCache returns a cache whose nth inspection runs the nth step, and reports n keys if that succeeds.
func scriptedCache(t *testing.T, steps ...func(context.Context) error) *reportCache {
	var started atomic.Int64
	cache := newReportCache(func(ctx context.Context) (*doctor.Report, error) {
		n := started.Add(1)
		if err := steps[n-1](ctx); err != nil {
			return nil, err
		}
		return &doctor.Report{Keys: n}, nil
	})
	t.Cleanup(cache.close)
	return cache
}

func takes(d time.Duration) func(context.Context) error {
	return func(context.Context) error {
		time.Sleep(d)
		return nil
	}
}

func hangs(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

const noReport = 0

func wantReport(t *testing.T, cache *reportCache, want int64, wantWait time.Duration) {
	t.Helper()
	began := time.Now()
	var got int64
	if report := cache.get(t.Context()); report != nil {
		got = report.Keys
	}
	if waited := time.Since(began); got != want || waited != wantWait {
		t.Errorf("got report %d after %v, want report %d after %v", got, waited, want, wantWait)
	}
}

func TestCollectionsShareOneInspectionPerInterval(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cache := scriptedCache(t, takes(time.Second), takes(time.Second))
		var collections sync.WaitGroup
		for range 5 {
			collections.Go(func() { wantReport(t, cache, 1, time.Second) })
		}
		collections.Wait()
		time.Sleep(inspectionInterval - 2*time.Second)
		wantReport(t, cache, 1, 0)
		time.Sleep(time.Second)
		wantReport(t, cache, 2, time.Second)
	})
}

func TestSlowInspectionIsReportedByALaterCollection(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cache := scriptedCache(t, takes(0), takes(10*time.Second))
		wantReport(t, cache, 1, 0)
		time.Sleep(inspectionInterval)
		wantReport(t, cache, 1, collectionWait)
		wantReport(t, cache, 1, 0)
		time.Sleep(10 * time.Second)
		wantReport(t, cache, 2, 0)
	})
}

func TestFailedInspectionDropsTheReportUntilOneSucceeds(t *testing.T) {
	t.Parallel()
	for name, step := range map[string]func(context.Context) error{
		"error":           func(context.Context) error { return errors.New("the database is down") },
		"timeout":         hangs,
		"ignored timeout": takes(inspectionInterval - time.Second),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				cache := scriptedCache(t, takes(0), step, takes(0))
				wantReport(t, cache, 1, 0)
				time.Sleep(inspectionInterval)
				cache.get(t.Context())
				time.Sleep(inspectionTimeout + time.Second)
				wantReport(t, cache, noReport, 0)
				time.Sleep(inspectionInterval)
				wantReport(t, cache, 3, 0)
			})
		})
	}
}

func TestCloseCancelsTheInspectionAndStartsNoOther(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var ended error
		cache := scriptedCache(t, func(ctx context.Context) error {
			ended = hangs(ctx)
			return ended
		}, takes(0))
		wantReport(t, cache, noReport, collectionWait)
		cache.close()
		if !errors.Is(ended, context.Canceled) {
			t.Errorf("the inspection ended with %v, want it cancelled", ended)
		}
		time.Sleep(inspectionInterval)
		wantReport(t, cache, noReport, 0)
	})
}
