package txscope

import (
	"context"
	"runtime/pprof"
	"sync"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"
	"gorm.io/gorm/utils/tests"

	"github.com/DATA-DOG/go-sqlmock"

	"github.com/gorm-idempotency/idempotency/internal/txscope/goroutine"
)

// The tests in this file count for the whole process, so they do not run in parallel.

func requireDistinctGoroutines(t *testing.T) {
	t.Helper()
	if !goroutine.Distinct {
		t.Skip("goroutines cannot be distinguished on this platform, so every statement reads its stack")
	}
}

func atDepth(frames int, fn func()) {
	if frames == 0 {
		fn()
		return
	}
	atDepth(frames-1, fn)
}

// newRoutedTransaction returns a function that runs a transaction with one statement through the router.
func newRoutedTransaction(t *testing.T) func() {
	t.Helper()
	pool, mock, err := sqlmock.New()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = pool.Close() })
	db, err := gorm.Open(tests.DummyDialector{}, &gorm.Config{ConnPool: pool, Logger: logger.Discard})
	if err != nil {
		t.Fatal(err)
	}
	WrapPool(db)
	if err := (Router{}).Register(db); err != nil {
		t.Fatal(err)
	}
	return func() {
		mock.ExpectBegin()
		mock.ExpectExec("UPDATE").WillReturnResult(sqlmock.NewResult(0, 1))
		mock.ExpectCommit()
		if err := db.Transaction(func(tx *gorm.DB) error { return tx.Exec("UPDATE t SET n = 1").Error }); err != nil {
			t.Error(err)
		}
	}
}

func TestUnrelatedStatementsDoNotReadTheirStack(t *testing.T) {
	requireDistinctGoroutines(t)
	transact := newRoutedTransaction(t)
	_, end := startHandler(t)
	defer end()

	for name, run := range map[string]func(){
		"same goroutine": transact,
		"new goroutine": func() {
			var done sync.WaitGroup
			done.Go(transact)
			done.Wait()
		},
		"own profiler labels": func() {
			pprof.Do(t.Context(), pprof.Labels("route", "/orders"), func(context.Context) { transact() })
		},
		"goroutine that has run a handler": func() {
			_ = new(Scope).RunBefore(t.Context(), func(context.Context) error { return nil })
			transact()
		},
	} {
		before := stackWalks.Load()
		run()
		if walks := stackWalks.Load() - before; walks != 0 {
			t.Errorf("%s: got %d stack walks, want 0", name, walks)
		}
	}
}

func TestRoutingAnUnrelatedStatementDoesNotAllocate(t *testing.T) {
	requireDistinctGoroutines(t)
	pool, _, err := sqlmock.New()
	if err != nil {
		t.Fatal(err)
	}
	defer pool.Close()
	db := &gorm.DB{Config: &gorm.Config{}, Statement: &gorm.Statement{ConnPool: newRoutingPool(pool), Context: t.Context()}}
	beforeSend := Router{}.beforeSend(opQuery)
	afterAll := afterAll(opQuery)
	_, end := startHandler(t)
	defer end()

	for _, frames := range []int{20, 80} {
		atDepth(frames, func() {
			allocations := testing.AllocsPerRun(100, func() {
				beforeAll(db)
				beforeSend(db)
				resolvePool(db.Statement.Context, pool)
				finishDirect(db)
				afterAll(db)
			})
			if allocations != 0 {
				t.Errorf("%d frames: got %v allocations, want 0", frames, allocations)
			}
		})
	}
}

// The end of a nested handler must not make the goroutine look as if it ran none.
func TestHandlerWithoutLabelsIsFoundAfterANestedOneEnds(t *testing.T) {
	_ = new(Scope).RunBefore(t.Context(), func(outer context.Context) error {
		_ = new(Scope).RunBefore(outer, func(context.Context) error { return nil })
		pprof.SetGoroutineLabels(context.Background())
		if found := FromContext(context.Background()); found != outer {
			t.Errorf("got scope %p, want the outer handler's, %p", found, outer)
		}
		return nil
	})
}
