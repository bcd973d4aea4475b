package transactions

import (
	"context"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// frameworkContext stands for a type such as *gin.Context.
type frameworkContext struct {
	context.Context

	user string
}

// auditedOrder takes its event from the statement's context.
type auditedOrder struct {
	ID    uint
	Event string
}

func (*auditedOrder) TableName() string { return "orders" }

func (o *auditedOrder) BeforeCreate(tx *gorm.DB) error {
	if request, ok := tx.Statement.Context.(*frameworkContext); ok {
		o.Event = request.user
	}
	return nil
}

func TestHooksSeeTheApplicationsContext(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		create := func() error {
			return db.WithContext(&frameworkContext{
				Context: context.Background(),
				user:    "ann",
			}).Create(&auditedOrder{}).Error
		}
		fixture.RequireNoError(t, enter(db, "e", func(*gorm.DB) error {
			return create()
		}))
		fixture.AssertOrderCount(t, db, "ann", 1)
	}, testdb.GoroutineFallback)
}

// httpVersion is the protocol of a test server.
type httpVersion int

const (
	http1 httpVersion = iota + 1
	http2
)

// serveOverHTTP starts a server, and returns a function that sends it a request. With HTTP/2, all requests share one
// connection.
func serveOverHTTP(t *testing.T, handler http.HandlerFunc, version httpVersion) (get func(path string)) {
	t.Helper()
	server := httptest.NewUnstartedServer(handler)
	server.EnableHTTP2 = version == http2
	server.StartTLS()
	t.Cleanup(server.Close)
	return func(path string) {
		request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, server.URL+path, nil)
		fixture.AssertNoError(t, err)
		response, err := server.Client().Do(request)
		if err != nil {
			t.Error(err)
			return
		}
		_ = response.Body.Close()
	}
}

// inRequest returns db with a context like that of an HTTP request. It lets the goroutines of a handler on db join without
// the handler's context.
func inRequest(t *testing.T, db *gorm.DB) *gorm.DB {
	return db.WithContext(context.WithValue(t.Context(), http.ServerContextKey, new(http.Server)))
}

func TestGoroutineWithTheCallersRequestJoins(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		handler := func(_ http.ResponseWriter, r *http.Request) {
			fixture.AssertError(t, fixture.ViaDo(db.WithContext(withTraceID(r.Context())), "e", func(tx *gorm.DB) error {
				for _, ctx := range []context.Context{r.Context(), withTraceID(r.Context())} {
					fixture.AssertNoError(t, fixture.OnGoroutine(func() error { return fixture.WriteOrder(db.WithContext(ctx)) }))
				}
				fixture.AssertOrderCount(t, tx, "e", 2)
				return fixture.ErrRollback
			}), fixture.ErrRollback)
		}
		for _, version := range []httpVersion{http1, http2} {
			serveOverHTTP(t, handler, version)("/")
		}
		fixture.AssertOrderCount(t, db, "e", 0)
	}, testdb.GoroutineFallback)
}

// The application does not pass the request's context to Do, but the handler's goroutine uses it.
func TestGoroutineWithARequestThatTheCallLacksIsRefused(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		handler := func(_ http.ResponseWriter, r *http.Request) {
			fixture.AssertError(t, fixture.ViaDo(db, "e", func(*gorm.DB) error {
				fixture.AssertError(t, fixture.OnGoroutine(func() error { return fixture.WriteOrder(db.WithContext(r.Context())) }), idempotency.ErrRefused)
				return fixture.ErrRollback
			}), fixture.ErrRollback)
		}
		for _, version := range []httpVersion{http1, http2} {
			serveOverHTTP(t, handler, version)("/")
		}
		fixture.AssertOrderCount(t, db, "e", 0)
	}, testdb.GoroutineFallback)
}

func TestWorkerKeepsWritesOfOtherHTTPRequests(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for _, version := range []httpVersion{http1, http2} {
			jobs := make(chan context.Context)
			written := make(chan error)
			var get func(path string)
			get = serveOverHTTP(t, func(_ http.ResponseWriter, r *http.Request) {
				if r.URL.Path == "/other" {
					jobs <- r.Context()
					fixture.AssertNoError(t, <-written)
					return
				}
				fixture.AssertError(t, fixture.ViaDo(db.WithContext(r.Context()), "e", func(*gorm.DB) error {
					go func() { written <- fixture.WriteOrder(db.WithContext(<-jobs)) }()
					get("/other")
					return fixture.ErrRollback
				}), fixture.ErrRollback)
			}, version)
			get("/event")
		}
		fixture.AssertOrderCount(t, db, "e", 2)
	}, testdb.RowLocks)
}

// The call's context and the goroutine's both derive from the request's, which must not be mistaken for the connection's.
func TestGoroutineWithASiblingOfTheRequestsContextIsRefused(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		handler := func(_ http.ResponseWriter, r *http.Request) {
			callCtx, cancelCall := context.WithCancel(r.Context())
			defer cancelCall()
			writeCtx, cancelWrite := context.WithCancel(r.Context())
			defer cancelWrite()
			fixture.AssertError(t, fixture.ViaDo(db.WithContext(callCtx), "e", func(*gorm.DB) error {
				fixture.AssertError(t, fixture.OnGoroutine(func() error { return fixture.WriteOrder(db.WithContext(writeCtx)) }), idempotency.ErrRefused)
				return fixture.ErrRollback
			}), fixture.ErrRollback)
		}
		for _, version := range []httpVersion{http1, http2} {
			serveOverHTTP(t, handler, version)("/event")
		}
		fixture.AssertOrderCount(t, db, "e", 0)
	}, testdb.RowLocks, testdb.GoroutineFallback)
}

func TestAmbiguousWriteIsLoggedOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		handler := func(*gorm.DB) error {
			return fixture.OnGoroutine(func() error { return fixture.WriteOrder(db.WithContext(withTraceID(context.Background()))) })
		}
		fixture.RequireNoError(t, fixture.ViaDo(db.WithContext(withTraceID(t.Context())), "with a context", handler))
		if warnings := logs.LinesAt("warn"); len(warnings) > 0 {
			t.Errorf("with a context: got warnings %q, want none", warnings)
		}
		fixture.RequireNoError(t, fixture.ViaDo(db, "first", handler))
		fixture.RequireNoError(t, fixture.ViaDo(db, "second", handler))
		if warnings := logs.LinesAt("warn"); len(warnings) != 1 || !strings.Contains(warnings[0], "db.WithContext") {
			t.Errorf("without a context: got warnings %q, want one that suggests db.WithContext", warnings)
		}
	}, testdb.RowLocks, testdb.GoroutineFallback)
}

// A store is bound to the caller's transaction, and receives the handler's context.
func TestContextOnlyFindsTheHandlerInTheCallersTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{ContextOnly: true}})
		fixture.RequireNoError(t, db.Transaction(func(caller *gorm.DB) error {
			fixture.RequireError(t, fixture.ViaDo(caller, "e", func(tx *gorm.DB) error {
				fixture.RequireNoError(t, fixture.WriteOrder(caller.WithContext(tx.Statement.Context)))
				return fixture.ErrRollback
			}), fixture.ErrRollback)
			return fixture.InsertOrder(caller, "caller")
		}))
		fixture.AssertOrderCount(t, db, "e", 0)
		fixture.AssertOrderCount(t, db, "caller", 1)
	})
}

// A tracer that is registered after the plugin replaces the context just before GORM sends a statement.
func TestWriteWithATracedStatementsContextDoesNotEscape(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		startSpan := func(db *gorm.DB) { db.Statement.Context = withTraceID(db.Statement.Context) }
		audit := func(statement *gorm.DB) {
			fixture.AssertError(t, fixture.WriteOrder(db.WithContext(statement.Statement.Context)), idempotency.ErrRefused)
		}
		fixture.RequireNoError(t, db.Callback().Query().Before("gorm:query").Register("tracer", startSpan))
		fixture.RequireNoError(t, db.Callback().Query().After("gorm:after_query").Register("audit", audit))
		fixture.RequireError(t, fixture.ViaDo(db.WithContext(withTraceID(t.Context())), "e", func(*gorm.DB) error {
			fixture.RequireNoError(t, fixture.OnGoroutine(func() error { return db.Find(&[]fixture.Order{}).Error }))
			return fixture.ErrRollback
		}), fixture.ErrRollback)
		fixture.RequireNoError(t, db.Callback().Query().Remove("audit"))
		fixture.AssertOrderCount(t, db, "e", 0)
	}, testdb.GoroutineFallback)
}
