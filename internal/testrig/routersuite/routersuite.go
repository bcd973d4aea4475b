// Package routersuite is the test suite that every router adapter passes, on every database. It may import the
// library's public packages, testdb, failuresuite, snapshottest, GORM and the Standard Webhooks library, but no router.
//
// An adapter's tests implement [Router] with the router's own API, and call [Run]. The example programs call [Stress].
package routersuite

import (
	"context"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/failuresuite"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// Router serves app on the loopback interface until the test ends, and returns its URL. From the outside in, it has:
//
//  1. Middleware that calls App.Log after the response.
//  2. Middleware that compresses the response if the request accepts gzip.
//  3. An error handler that calls App.HandleError, and responds with its status and text unless there is a response.
//  4. Recovery from panics, with status 500.
//  5. Middleware that copies the header X-Request-Id to the response, sets the cookie visit=1, and stores the header
//     X-Customer in the router's context, where the caller function finds it. It also reads a query parameter, so that
//     the router caches the query.
//  6. App.Guards, installed as App.Mount specifies.
//  7. App.Handler, for all methods of /orders and /webhooks/marketplace.
type Router func(t *testing.T, app App) (url string)

// App describes an application independently of its router.
type App struct {
	DB          *gorm.DB
	Guards      []Guard
	Mount       Mount
	Handler     func(Context) error
	HandleError func(error) (status int, text string)
	Log         func(LogEntry)
}

// Guard is one use of the adapter: EventID if Sender is set, and otherwise IdempotencyKey with Options.
type Guard struct {
	Sender  *webhook.Sender
	Options []webhook.Option
}

// Mount is where middleware is installed.
type Mount string

// The places for middleware.
const (
	OnRoute  Mount = "route"
	OnGroup  Mount = "group"
	OnRouter Mount = "router"
)

// Paths are the routes of an App.
var Paths = []string{ordersPath, webhookPath}

const (
	ordersPath  = "/orders"
	webhookPath = "/webhooks/marketplace"
)

// LogEntry is what the outermost middleware sees of a request.
type LogEntry struct {
	Status int

	// Size is the length of the response body.
	Size int

	// Err is the handler's error.
	Err error

	// ContextErr is the error of the request's context.
	ContextErr error
}

// Context is the router's context. Each method uses the router's own equivalent.
type Context interface { //nolint:interfacebloat // It covers what handlers do with a router.
	// RequestContext returns the context that the adapter's documentation tells handlers to use.
	RequestContext() context.Context

	// OwnContext returns the router's context if that is a context.Context, and otherwise RequestContext.
	OwnContext() context.Context

	BindJSON(v any) error
	Header(name string) string
	Query(name string) string
	FormValue(name string) string
	FormFile(name string) (io.ReadCloser, error)

	AddHeader(name, value string)
	SetCookie(name, value string)

	JSON(status int, v any) error
	NoContent(status int) error
	File(path string) error

	// Abort returns the router's own error for a status.
	Abort(status int) error

	// Stream responds with 200 and the content of r, and flushes if the router can.
	Stream(r io.Reader) error

	// StreamUntilStopped writes and flushes events until the router reports that it should stop. It calls pause between
	// them.
	StreamUntilStopped(pause func()) error
}

// Run tests an adapter.
func Run(t *testing.T, router Router) {
	t.Helper()
	testdb.Each(t, func(t *testing.T) { //nolint:thelper // It is the body of a test.
		// With ContextOnly, a write joins the transaction only if the adapter passes the context on.
		db := Open(t, idempotency.Config{ContextOnly: true, Wait: -1, MaxResponseBytes: maxResponseBytes}, &order{})
		for name, test := range tests {
			t.Run(name, func(t *testing.T) { test(&fixture{t: t, db: db, router: router}) })
		}
		t.Run("router's context", func(t *testing.T) {
			testOwnContext(&fixture{t: t, db: Open(t, idempotency.Config{}, &order{}), router: router})
		})
		t.Run("endless stream", func(t *testing.T) {
			// If the timeout interrupts a statement, the server holds the key until that statement has ended.
			limited := Open(t, idempotency.Config{HandlerTimeout: 100 * time.Millisecond, Wait: waitTimeout, MaxResponseBytes: -1}, &order{})
			testEndlessStream(&fixture{t: t, db: limited, router: router})
		})
		if testdb.Of(t).Has(testdb.MySQL) {
			t.Run("row lock", func(t *testing.T) { testRowLockIsEnough(t, router) })
		}
		for name, guard := range guards {
			t.Run(name+" after a failure", func(t *testing.T) { failuresuite.Run(t, failureEntryPoint(router, guard)) })
		}
		t.Run("stress", func(t *testing.T) { testStress(t, router) })
	})
}

// Serve serves handler on the loopback interface until the test ends, and returns its URL.
func Serve(t *testing.T, handler http.Handler) string {
	t.Helper()
	server := httptest.NewUnstartedServer(handler)
	server.Config.ErrorLog = log.New(io.Discard, "", 0) // Handlers panic on purpose.
	server.Start()
	t.Cleanup(server.Close)
	return server.URL
}

// Open returns a database of the enclosing testdb.Each, with the plugin registered.
func Open(t *testing.T, config idempotency.Config, models ...any) *gorm.DB {
	t.Helper()
	database := testdb.Of(t)
	db, err := gorm.Open(database.Dialector(database.DSN(t)), &gorm.Config{Logger: logger.Discard})
	if err != nil {
		t.Fatal(err)
	}
	pool, err := db.DB()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = pool.Close() })
	pool.SetMaxOpenConns(20) // All tests share the server's connections.
	if err := db.Use(idempotency.New(testdb.Configure(t, config))); err != nil {
		t.Fatal(err)
	}
	if err := db.AutoMigrate(models...); err != nil {
		t.Fatal(err)
	}
	return db
}
