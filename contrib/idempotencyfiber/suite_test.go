package idempotencyfiber_test

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"testing"

	"github.com/gofiber/fiber/v3"
	"github.com/gofiber/fiber/v3/middleware/compress"
	recoverer "github.com/gofiber/fiber/v3/middleware/recover"

	"github.com/gorm-idempotency/idempotency/contrib/idempotencyfiber"
	"github.com/gorm-idempotency/idempotency/internal/testrig/routersuite"
)

func TestRouterSuite(t *testing.T) {
	t.Parallel()
	routersuite.Run(t, routerWith(fiber.Config{}))
}

func TestRouterSuiteWithStreamedRequests(t *testing.T) {
	t.Parallel()
	routersuite.Run(t, routerWith(fiber.Config{StreamRequestBody: true, DisablePreParseMultipartForm: true}))
}

func TestErrorHandlerCannotDiscardAWriteSilently(t *testing.T) {
	t.Parallel()
	routersuite.RunErrorHandler(t, routerWith(fiber.Config{}), routersuite.HidesError)
}

func routerWith(config fiber.Config) routersuite.Router {
	return func(t *testing.T, app routersuite.App) string { return start(t, config, app) }
}

func start(t *testing.T, config fiber.Config, app routersuite.App) string {
	var guards []any
	for _, guard := range app.Guards {
		if guard.Sender != nil {
			guards = append(guards, idempotencyfiber.EventID(app.DB, *guard.Sender))
		} else {
			guards = append(guards, idempotencyfiber.IdempotencyKey(app.DB, customer, guard.Options...))
		}
	}
	handlers := []any{func(c fiber.Ctx) error { return app.Handler(suiteContext{c}) }}

	config.ErrorHandler = func(c fiber.Ctx, err error) error {
		status, text := app.HandleError(err)
		if fiberErr, ok := errors.AsType[*fiber.Error](err); ok {
			status = fiberErr.Code
		}
		return c.Status(status).SendString(text)
	}
	server := fiber.New(config)
	server.Use(logRequests(app), compress.New(), recoverer.New(), identify)
	var group fiber.Router = server
	switch app.Mount {
	case routersuite.OnRouter:
		server.Use(guards...)
	case routersuite.OnGroup:
		group = server.Group("/", guards...)
	case routersuite.OnRoute:
		handlers = append(guards, handlers...)
	}
	for _, path := range routersuite.Paths {
		group.All(path, handlers[0], handlers[1:]...)
	}
	return listen(t, server)
}

// listen serves app with Fiber's own server, which reuses the memory of requests.
func listen(t *testing.T, app *fiber.App) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	stopped := make(chan error, 1)
	go func() { stopped <- app.Listener(listener, fiber.ListenConfig{DisableStartupMessage: true}) }()
	t.Cleanup(func() {
		_ = listener.Close()
		<-stopped
	})
	return "http://" + listener.Addr().String()
}

func logRequests(app routersuite.App) fiber.Handler {
	return func(c fiber.Ctx) error {
		err := c.Next()
		if err != nil {
			_ = c.App().ErrorHandler(c, err)
		}
		response := c.Response()
		app.Log(routersuite.LogEntry{Status: response.StatusCode(), Size: len(response.Body()), Err: err, ContextErr: c.Context().Err()})
		return nil
	}
}

func identify(c fiber.Ctx) error {
	c.Set("X-Request-Id", c.Get("X-Request-Id"))
	suiteContext{c}.SetCookie("visit", "1")
	_ = c.Query("tenant")
	c.Locals("customer", c.Get("X-Customer"))
	return c.Next()
}

func customer(c fiber.Ctx) string { return fiber.Locals[string](c, "customer") }

type suiteContext struct{ c fiber.Ctx }

func (s suiteContext) RequestContext() context.Context { return s.c.Context() }
func (s suiteContext) OwnContext() context.Context     { return s.c }
func (s suiteContext) BindJSON(v any) error            { return s.c.Bind().JSON(v) }
func (s suiteContext) Header(name string) string       { return s.c.Get(name) }
func (s suiteContext) Query(name string) string        { return s.c.Query(name) }
func (s suiteContext) FormValue(name string) string    { return s.c.FormValue(name) }
func (s suiteContext) AddHeader(name, value string)    { s.c.Response().Header.Add(name, value) }
func (s suiteContext) SetCookie(name, value string) {
	s.c.Cookie(&fiber.Cookie{Name: name, Value: value})
}
func (s suiteContext) JSON(status int, v any) error { return s.c.Status(status).JSON(v) }
func (s suiteContext) File(path string) error       { return s.c.SendFile(path) }
func (s suiteContext) Stream(r io.Reader) error     { return s.c.Status(http.StatusOK).SendStream(r) }

func (s suiteContext) NoContent(status int) error {
	s.c.Status(status)
	return nil
}

func (s suiteContext) FormFile(name string) (io.ReadCloser, error) {
	file, err := s.c.FormFile(name)
	if err != nil {
		return nil, err
	}
	return file.Open()
}

func (s suiteContext) StreamUntilStopped(pause func()) error {
	return s.c.SendStreamWriter(func(w *bufio.Writer) {
		for {
			_, _ = w.WriteString("event\n")
			if w.Flush() != nil {
				return
			}
			pause()
		}
	})
}

func (suiteContext) Abort(status int) error {
	return fiber.NewError(status)
}
