package tests

import (
	"context"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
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
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		create := func() error {
			return db.WithContext(&frameworkContext{
				Context: context.Background(),
				user:    "ann",
			}).Create(&auditedOrder{}).Error
		}
		requireNoError(t, enter(db, "e", func(*gorm.DB) error {
			return create()
		}))
		assertOrderCount(t, db, "ann", 1)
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
		assertNoError(t, err)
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
		db := openDB(t, dbOptions{})
		handler := func(_ http.ResponseWriter, r *http.Request) {
			assertError(t, viaDo(db.WithContext(withTraceID(r.Context())), "e", func(tx *gorm.DB) error {
				for _, ctx := range []context.Context{r.Context(), withTraceID(r.Context())} {
					assertNoError(t, onGoroutine(func() error { return writeOrder(db.WithContext(ctx)) }))
				}
				assertOrderCount(t, tx, "e", 2)
				return errRollback
			}), errRollback)
		}
		for _, version := range []httpVersion{http1, http2} {
			serveOverHTTP(t, handler, version)("/")
		}
		assertOrderCount(t, db, "e", 0)
	}, testdb.GoroutineFallback)
}

// The application does not pass the request's context to Do, but the handler's goroutine uses it.
func TestGoroutineWithARequestThatTheCallLacksIsRefused(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		handler := func(_ http.ResponseWriter, r *http.Request) {
			assertError(t, viaDo(db, "e", func(*gorm.DB) error {
				assertError(t, onGoroutine(func() error { return writeOrder(db.WithContext(r.Context())) }), idempotency.ErrRefused)
				return errRollback
			}), errRollback)
		}
		for _, version := range []httpVersion{http1, http2} {
			serveOverHTTP(t, handler, version)("/")
		}
		assertOrderCount(t, db, "e", 0)
	}, testdb.GoroutineFallback)
}

func TestWorkerKeepsWritesOfOtherHTTPRequests(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		for _, version := range []httpVersion{http1, http2} {
			jobs := make(chan context.Context)
			written := make(chan error)
			var get func(path string)
			get = serveOverHTTP(t, func(_ http.ResponseWriter, r *http.Request) {
				if r.URL.Path == "/other" {
					jobs <- r.Context()
					assertNoError(t, <-written)
					return
				}
				assertError(t, viaDo(db.WithContext(r.Context()), "e", func(*gorm.DB) error {
					go func() { written <- writeOrder(db.WithContext(<-jobs)) }()
					get("/other")
					return errRollback
				}), errRollback)
			}, version)
			get("/event")
		}
		assertOrderCount(t, db, "e", 2)
	}, testdb.RowLocks)
}

// The call's context and the goroutine's both derive from the request's, which must not be mistaken for the connection's.
func TestGoroutineWithASiblingOfTheRequestsContextIsRefused(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		handler := func(_ http.ResponseWriter, r *http.Request) {
			callCtx, cancelCall := context.WithCancel(r.Context())
			defer cancelCall()
			writeCtx, cancelWrite := context.WithCancel(r.Context())
			defer cancelWrite()
			assertError(t, viaDo(db.WithContext(callCtx), "e", func(*gorm.DB) error {
				assertError(t, onGoroutine(func() error { return writeOrder(db.WithContext(writeCtx)) }), idempotency.ErrRefused)
				return errRollback
			}), errRollback)
		}
		for _, version := range []httpVersion{http1, http2} {
			serveOverHTTP(t, handler, version)("/event")
		}
		assertOrderCount(t, db, "e", 0)
	}, testdb.RowLocks, testdb.GoroutineFallback)
}

func TestAmbiguousWriteIsLoggedOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &logRecorder{}
		db := openDB(t, dbOptions{gorm: gorm.Config{Logger: logs}})
		handler := func(*gorm.DB) error {
			return onGoroutine(func() error { return writeOrder(db.WithContext(withTraceID(context.Background()))) })
		}
		requireNoError(t, viaDo(db.WithContext(withTraceID(t.Context())), "with a context", handler))
		if warnings := logs.linesAt("warn"); len(warnings) > 0 {
			t.Errorf("with a context: got warnings %q, want none", warnings)
		}
		requireNoError(t, viaDo(db, "first", handler))
		requireNoError(t, viaDo(db, "second", handler))
		if warnings := logs.linesAt("warn"); len(warnings) != 1 || !strings.Contains(warnings[0], "db.WithContext") {
			t.Errorf("without a context: got warnings %q, want one that suggests db.WithContext", warnings)
		}
	}, testdb.RowLocks, testdb.GoroutineFallback)
}

// A store is bound to the caller's transaction, and receives the handler's context.
func TestContextOnlyFindsTheHandlerInTheCallersTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{config: idempotency.Config{ContextOnly: true}})
		requireNoError(t, db.Transaction(func(caller *gorm.DB) error {
			requireError(t, viaDo(caller, "e", func(tx *gorm.DB) error {
				requireNoError(t, writeOrder(caller.WithContext(tx.Statement.Context)))
				return errRollback
			}), errRollback)
			return insertOrder(caller, "caller")
		}))
		assertOrderCount(t, db, "e", 0)
		assertOrderCount(t, db, "caller", 1)
	})
}

// A tracer that is registered after the plugin replaces the context just before GORM sends a statement.
func TestWriteWithATracedStatementsContextDoesNotEscape(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		startSpan := func(db *gorm.DB) { db.Statement.Context = withTraceID(db.Statement.Context) }
		audit := func(statement *gorm.DB) {
			assertError(t, writeOrder(db.WithContext(statement.Statement.Context)), idempotency.ErrRefused)
		}
		requireNoError(t, db.Callback().Query().Before("gorm:query").Register("tracer", startSpan))
		requireNoError(t, db.Callback().Query().After("gorm:after_query").Register("audit", audit))
		requireError(t, viaDo(db.WithContext(withTraceID(t.Context())), "e", func(*gorm.DB) error {
			requireNoError(t, onGoroutine(func() error { return db.Find(&[]order{}).Error }))
			return errRollback
		}), errRollback)
		requireNoError(t, db.Callback().Query().Remove("audit"))
		assertOrderCount(t, db, "e", 0)
	}, testdb.GoroutineFallback)
}
