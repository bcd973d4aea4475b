package idempotencyfiber_test

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"mime/multipart"
	"net"
	"net/http"
	"runtime"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/gofiber/fiber/v3"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencyfiber"
	"github.com/gorm-idempotency/idempotency/internal/testrig/routersuite"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// sendAndIgnore sends a request with the key 1 on a connection of its own.
func sendAndIgnore(ctx context.Context, t *testing.T, url string) {
	t.Helper()
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, url, http.NoBody)
	if err != nil {
		t.Fatal(err)
	}
	request.Header.Set("Idempotency-Key", "1")
	client := http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	if response, err := client.Do(request); err == nil {
		_ = response.Body.Close()
	}
}

// reportingApp returns an app that sends a value after each request.
func reportingApp(config fiber.Config) (*fiber.App, <-chan struct{}) {
	served := make(chan struct{}, 10)
	app := fiber.New(config)
	app.Use(func(c fiber.Ctx) error {
		defer func() { served <- struct{}{} }()
		return c.Next()
	})
	return app, served
}

// reportingListener accepts a *reportingConn.
type reportingListener struct{ net.Listener }

func (l reportingListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	socket := conn.(*net.TCPConn)
	return &reportingConn{Conn: socket, socket: socket, read: make(chan struct{})}, nil
}

// reportingConn closes read at its first read after it has been armed.
type reportingConn struct {
	net.Conn

	socket syscall.Conn
	armed  atomic.Bool
	read   chan struct{}
}

func (c *reportingConn) SyscallConn() (syscall.RawConn, error) { return c.socket.SyscallConn() }

func (c *reportingConn) Read(data []byte) (int, error) {
	if c.armed.Swap(false) {
		close(c.read)
	}
	return c.Conn.Read(data)
}

func TestSlowStreamReachesAWaitingClient(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := routersuite.Open(t, idempotency.Config{}, &order{})
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer listener.Close()
		app := fiber.New()
		app.Post("/", idempotencyfiber.IdempotencyKey(db, sameCustomer), func(c fiber.Ctx) error {
			err := db.WithContext(c.Context()).Create(&order{}).Error
			conn := c.RequestCtx().Conn().(*reportingConn)
			conn.armed.Store(true) // The server has read the request, so the next read is the middleware's.
			return errors.Join(err, c.SendStreamWriter(func(w *bufio.Writer) {
				<-conn.read
				_, _ = w.WriteString("report")
			}))
		})
		go func() { _ = app.Listener(reportingListener{listener}, fiber.ListenConfig{DisableStartupMessage: true}) }()
		url := "http://" + listener.Addr().String()
		for range 2 {
			if got := post(t, url, "1", "text/plain", nil); got != "200 report" {
				t.Errorf("got %q, want the whole stream", got)
			}
		}
		expectOrders(t, db, 1)
	})
}

// After c.End the client has a response, so its writes must commit.
func TestDropRollsBackButEndDoesNot(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := routersuite.Open(t, idempotency.Config{}, &order{})
		app, served := reportingApp(fiber.Config{})
		for path, finish := range map[string]fiber.Handler{"/drop": fiber.Ctx.Drop, "/end": fiber.Ctx.End} {
			app.Post(path, idempotencyfiber.IdempotencyKey(db, sameCustomer), func(c fiber.Ctx) error {
				return errors.Join(db.WithContext(c.Context()).Create(&order{}).Error, finish(c))
			})
		}
		url := listen(t, app)
		for orders, path := range []string{"/drop", "/end"} {
			sendAndIgnore(t.Context(), t, url+path)
			<-served
			expectOrders(t, db, int64(orders))
		}
	})
}

//nolint:paralleltest // It measures the allocations of the process.
func TestOversizedFormIsNotCopied(t *testing.T) {
	const size = 32 << 20
	db := routersuite.Open(t, idempotency.Config{})
	allocated := make(chan uint64, 1)
	app := fiber.New(fiber.Config{BodyLimit: 2 * size})
	app.Post("/", func(c fiber.Ctx) error {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		err := c.Next()
		runtime.ReadMemStats(&after)
		allocated <- after.TotalAlloc - before.TotalAlloc
		return err
	}, idempotencyfiber.IdempotencyKey(db, sameCustomer, webhook.MaxBody(1000)), func(fiber.Ctx) error { return nil })

	var body bytes.Buffer // Writes to it cannot fail.
	form := multipart.NewWriter(&body)
	file, _ := form.CreateFormFile("file", "large")
	_, _ = file.Write(make([]byte, size))
	_ = form.Close()
	got := post(t, listen(t, app), "1", form.FormDataContentType(), &body)
	if used := <-allocated; got[:3] != "413" || used > size/4 {
		t.Errorf("got %q after allocating %d bytes, want 413 without a copy of the form", got, used)
	}
}
