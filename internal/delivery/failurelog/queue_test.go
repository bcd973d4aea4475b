package failurelog

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// fake is a pool, a table and a logger. The tests run in synctest bubbles, which fail if a writer does not exit.
type fake struct {
	gorm.ConnPool
	logger.Interface

	log     Log
	onWrite func(context.Context) error
	excess  int64

	mu          sync.Mutex
	written     int
	warnings    []string
	lockTimeout time.Duration
}

func (f *fake) WriteFailures(ctx context.Context, _ store.Querier, failures []store.Failure) error {
	if err := f.onWrite(ctx); err != nil {
		return err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.written += len(failures)
	return nil
}

func (f *fake) TrimFailures(context.Context, store.Querier) (int64, error) { return f.excess, nil }

func (f *fake) WithLockTimeout(q store.Querier, timeout time.Duration) store.Querier {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.lockTimeout = timeout
	return q
}

func (*fake) HasRowLocks() bool { return true }

func (*fake) IsMock() bool { return false }

func (*fake) IsTableInaccessible(error) bool { return false }

func (*fake) IsTransient(err error) bool { return errors.Is(err, driver.ErrBadConn) }

func (f *fake) Warn(_ context.Context, text string, args ...any) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.warnings = append(f.warnings, fmt.Sprintf(text, args...))
}

func (f *fake) submit(ctx context.Context, count int) {
	failures := make([]store.Failure, count)
	for n := range failures {
		failures[n] = store.Failure{Key: store.Key{EventID: strconv.Itoa(n)}, Times: 1}
	}
	f.log.Submit(ctx, Report{Table: f, Conn: f, Logger: f, Failures: failures})
}

func (f *fake) requireDrained(t *testing.T, written int, warnings ...string) {
	t.Helper()
	synctest.Wait()
	if f.written != written || !slices.EqualFunc(f.warnings, warnings, strings.Contains) {
		t.Errorf("wrote %d and logged %q, want %d and %q", f.written, f.warnings[:min(len(f.warnings), 5)], written, warnings)
	}
	if len(f.log.queues) != 0 {
		t.Error("the log still references an idle pool")
	}
}

func TestOverflowIsCounted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		unlocked := make(chan struct{})
		f := &fake{onWrite: func(context.Context) error {
			<-unlocked
			return nil
		}}
		for range maxWriters {
			f.submit(t.Context(), 1)
		}
		f.submit(t.Context(), maxQueuedFailures+7)
		f.submit(t.Context(), 2)
		close(unlocked)
		f.requireDrained(t, maxWriters+maxQueuedFailures, "(7 dropped): the queue is full", "(2 dropped): the queue is full")
	})
}

// Each write is slow, as in a busy pool. With a statement per call, the queue would overflow.
func TestLongBurstIsWrittenInSharedStatements(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const callers = 1000
		const rounds = 2 * maxQueuedReports / callers
		f := &fake{onWrite: func(context.Context) error {
			time.Sleep(callerWait / 2)
			return nil
		}}
		var calls sync.WaitGroup
		for caller := range callers {
			calls.Go(func() {
				for round := range rounds {
					failure := store.Failure{Key: store.Key{EventID: fmt.Sprint(caller, "-", round)}, Times: 1}
					f.log.Submit(t.Context(), Report{Table: f, Conn: f, Logger: f, Failures: []store.Failure{failure}})
				}
			})
		}
		calls.Wait()
		time.Sleep(queueTimeout)
		f.requireDrained(t, callers*rounds)
	})
}

func TestTrimmedRowsAreCounted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := &fake{onWrite: context.Context.Err, excess: 5}
		f.submit(t.Context(), trimInterval-1)
		f.submit(t.Context(), 2)
		f.requireDrained(t, trimInterval+1, "(5 dropped)")
	})
}

func TestPanickingPoolIsLogged(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := &fake{onWrite: func(context.Context) error { panic("no tenant") }}
		f.submit(t.Context(), 3)
		f.requireDrained(t, 0, "(3 dropped): the connection pool panicked")
	})
}

func TestWriterIsOutsideHandlers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		part := new(sharedtx.Transaction).Root()
		ctx := part.Enter(t.Context())
		defer part.Finish()
		f := &fake{onWrite: func(context.Context) error {
			if sharedtx.Current() != nil {
				t.Error("the writer inherited the handler's scope")
			}
			return nil
		}}
		f.submit(ctx, 1)
		f.requireDrained(t, 1)
	})
}

func TestIncomparableContextValuesNeverMatch(t *testing.T) {
	t.Parallel()
	type tenantKey struct{}
	var r routing
	r.record(tenantKey{})
	ctx := context.WithValue(t.Context(), tenantKey{}, []string{"a"})
	if r.destinationOf(ctx).matches(ctx) {
		t.Error("the contexts match")
	}
}

func TestMergeKeepsDigestMismatch(t *testing.T) {
	t.Parallel()
	merged := merge([]*entry{{Report: Report{Failures: []store.Failure{
		{Times: 1, Reason: "first"},
		{Times: 1, Reason: store.MismatchReason, KeyChecked: true},
		{Times: 1, Reason: "context canceled"},
	}}}})
	want := []store.Failure{{Times: 3, Reason: store.MismatchReason, KeyChecked: true}}
	if !slices.Equal(merged, want) {
		t.Errorf("got %+v, want %+v", merged, want)
	}
}

// duringOutage returns a fake whose database is unreachable for a time.
func duringOutage(length time.Duration) *fake {
	end := time.Now().Add(length)
	return &fake{onWrite: func(context.Context) error {
		if time.Now().Before(end) {
			return driver.ErrBadConn
		}
		return nil
	}}
}

func TestFailuresAreWrittenAfterAnOutage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := duringOutage(time.Minute)
		began := time.Now()
		f.submit(t.Context(), 3)
		if waited := time.Since(began); waited != shortCallerWait {
			t.Errorf("the call waited for %v", waited)
		}
		time.Sleep(time.Minute + maxRetryPause)
		f.requireDrained(t, 3)
	})
}

func TestFailuresOfALongOutageAreCounted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := duringOutage(time.Hour)
		f.submit(t.Context(), 3)
		time.Sleep(queueTimeout)
		f.requireDrained(t, 0, "(3 dropped)")
	})
}

func TestExpiredCallWaitsOnlyBriefly(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		unlocked := make(chan struct{})
		f := &fake{onWrite: func(context.Context) error {
			<-unlocked
			return nil
		}}
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		began := time.Now()
		f.submit(ctx, 1)
		if waited := time.Since(began); waited != shortCallerWait {
			t.Errorf("the call waited for %v", waited)
		}
		close(unlocked)
		f.requireDrained(t, 1)
	})
}

// The driver would close the caller's connection if the write's context ended before its lock timeout.
func TestOnlyUnqueuedWritesHaveALockTimeout(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := &fake{}
		f.onWrite = func(ctx context.Context) error {
			time.Sleep(2 * f.lockTimeout) // MySQL may wait for a metadata lock, and then for a row lock.
			return ctx.Err()
		}
		f.submit(t.Context(), 1)
		if f.lockTimeout != 0 {
			t.Errorf("a queued write has the lock timeout %v, want none", f.lockTimeout)
		}

		type incomparablePool struct {
			gorm.ConnPool

			_ func()
		}
		f.log.Submit(t.Context(), Report{Table: f, Conn: incomparablePool{ConnPool: f}, Logger: f, Failures: []store.Failure{{Times: 1}}})
		if f.lockTimeout != callerWait {
			t.Errorf("an unqueued write has the lock timeout %v, want %v", f.lockTimeout, callerWait)
		}
		f.requireDrained(t, 2)
	})
}
