package txscope

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlite"
	"github.com/gorm-idempotency/idempotency/internal/verdict"
)

// lookupHook is a context that calls a function before each lookup of its scope.
type lookupHook struct {
	context.Context

	beforeLookup func()
}

func (h lookupHook) Value(key any) any {
	if key == (scopeKey{}) {
		h.beforeLookup()
	}
	return h.Context.Value(key)
}

// unusedConnector backs a pool that never connects.
type unusedConnector struct{ driver.Connector }

func (unusedConnector) Driver() driver.Driver { return nil }

// startHandler runs a handler that has no pool, so that every pool is foreign to it. end makes the handler return, and
// waits until its scope has ended.
func startHandler(t *testing.T) (ctx context.Context, end func()) {
	started := make(chan context.Context)
	stop := make(chan struct{})
	result := make(chan error)
	go func() {
		s := new(Scope)
		s.RejectionError = func(store.Key, string, string, string) error { return verdict.ErrRefused }
		result <- s.RunBefore(context.Background(), func(ctx context.Context) error {
			started <- ctx
			<-stop
			return nil
		})
	}()
	return <-started, sync.OnceFunc(func() {
		close(stop)
		if err := <-result; err != nil && !errors.Is(err, verdict.ErrRefused) {
			t.Errorf("RunBefore: got %v, want nil, or ErrRefused after a foreign call", err)
		}
	})
}

// A goroutine may call Do on another pool with the context of a handler that is about to end. Depending on when the
// handler ends, the call is foreign or standalone. It must never join the pool as if that were a transaction.
func TestEnterOnAnotherPoolWhileHandlerEnds(t *testing.T) {
	pool := sql.OpenDB(unusedConnector{})
	defer pool.Close()

	for endAtLookup := 1; endAtLookup <= 10; endAtLookup++ {
		handlerCtx, endHandler := startHandler(t)
		lookups := 0
		ctx := lookupHook{Context: handlerCtx, beforeLookup: func() {
			lookups++
			if lookups == endAtLookup {
				endHandler()
			}
		}}
		db := &gorm.DB{Config: &gorm.Config{ConnPool: pool}, Statement: &gorm.Statement{ConnPool: pool, Context: ctx}}

		var s Scope
		err := s.Enter(db)
		endHandler()
		if errors.Is(err, verdict.ErrRefused) {
			continue
		}
		if err != nil {
			t.Fatalf("handler ends at lookup %d: Enter: got %v, want nil or ErrRefused", endAtLookup, err)
		}
		if s.Parent != nil {
			t.Errorf("handler ends at lookup %d: got a joined call, want a standalone one", endAtLookup)
		}
		if err := s.Leave(false); err != nil {
			t.Errorf("handler ends at lookup %d: Leave: got %v, want nil", endAtLookup, err)
		}
	}
}

// unusedTx is a caller's transaction that receives no statements.
type unusedTx struct {
	gorm.ConnPool
	gorm.TxCommitter
}

// Other goroutines may use the caller's transaction or connection during the claim. Their statements must be routed,
// even if no handler is running yet.
func TestProcessIsNotIdleWhileACallUsesTheCallersConnection(t *testing.T) {
	for name, conn := range map[string]gorm.ConnPool{"transaction": &unusedTx{}, "connection": &sql.Conn{}} {
		s := Scope{Store: sqlite.New(store.Table{})}
		db := &gorm.DB{Config: &gorm.Config{ConnPool: conn}, Statement: &gorm.Statement{ConnPool: conn, Context: t.Context()}}
		if err := s.Enter(db); err != nil {
			t.Fatal(err)
		}
		if Idle() {
			t.Errorf("%s: the process is idle during the call", name)
		}
		if err := s.Leave(false); err != nil {
			t.Fatal(err)
		}
		if !Idle() {
			t.Errorf("%s: the process is not idle after the call", name)
		}
	}
}
