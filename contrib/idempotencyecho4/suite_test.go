package idempotencyecho4_test

import (
	"context"
	"errors"
	"io"
	"net/http"
	"testing"

	"github.com/labstack/echo/v4"
	"github.com/labstack/echo/v4/middleware"

	"github.com/gorm-idempotency/idempotency/contrib/idempotencyecho4"
	"github.com/gorm-idempotency/idempotency/internal/testrig/routersuite"
)

func TestRouterSuite(t *testing.T) {
	t.Parallel()
	routersuite.Run(t, start)
}

func TestErrorHandlerCannotDiscardAWriteSilently(t *testing.T) {
	t.Parallel()
	routersuite.RunErrorHandler(t, start, routersuite.ChecksStatus)
}

func start(t *testing.T, app routersuite.App) string {
	var guards []echo.MiddlewareFunc
	for _, guard := range app.Guards {
		if guard.Sender != nil {
			guards = append(guards, idempotencyecho4.EventID(app.DB, *guard.Sender))
		} else {
			guards = append(guards, idempotencyecho4.IdempotencyKey(app.DB, customer, guard.Options...))
		}
	}

	e := echo.New()
	e.HTTPErrorHandler = func(err error, c echo.Context) {
		status, text := app.HandleError(err)
		if httpErr, ok := errors.AsType[*echo.HTTPError](err); ok {
			status = httpErr.Code
		}
		if errors.Is(err, echo.ErrNotFound) {
			status = http.StatusNotFound
		}
		if !c.Response().Committed {
			_ = c.String(status, text)
		}
	}
	e.Use(logRequests(app), middleware.Gzip(), middleware.RecoverWithConfig(middleware.RecoverConfig{DisablePrintStack: true}), identify)
	group := e.Group("")
	var onRoute []echo.MiddlewareFunc
	switch app.Mount {
	case routersuite.OnRouter:
		e.Use(guards...)
	case routersuite.OnGroup:
		group.Use(guards...)
	case routersuite.OnRoute:
		onRoute = guards
	}
	for _, path := range routersuite.Paths {
		group.Any(path, func(c echo.Context) error { return app.Handler(suiteContext{c}) }, onRoute...)
	}
	return routersuite.Serve(t, e)
}

func logRequests(app routersuite.App) echo.MiddlewareFunc {
	return func(next echo.HandlerFunc) echo.HandlerFunc {
		return func(c echo.Context) error {
			err := next(c)
			if err != nil {
				c.Error(err)
			}
			response := c.Response()
			app.Log(routersuite.LogEntry{Status: response.Status, Size: int(response.Size), Err: err, ContextErr: c.Request().Context().Err()})
			return nil
		}
	}
}

func identify(next echo.HandlerFunc) echo.HandlerFunc {
	return func(c echo.Context) error {
		c.Response().Header().Set("X-Request-ID", c.Request().Header.Get("X-Request-ID"))
		suiteContext{c}.SetCookie("visit", "1")
		_ = c.QueryParam("tenant")
		c.Set("customer", c.Request().Header.Get("X-Customer"))
		return next(c)
	}
}

func customer(c echo.Context) string { return c.Get("customer").(string) }

type suiteContext struct{ c echo.Context }

func (s suiteContext) RequestContext() context.Context { return s.c.Request().Context() }
func (s suiteContext) OwnContext() context.Context     { return s.RequestContext() }
func (s suiteContext) BindJSON(v any) error            { return s.c.Bind(v) }
func (s suiteContext) Header(name string) string       { return s.c.Request().Header.Get(name) }
func (s suiteContext) Query(name string) string        { return s.c.QueryParam(name) }
func (s suiteContext) FormValue(name string) string    { return s.c.FormValue(name) }
func (s suiteContext) AddHeader(name, value string)    { s.c.Response().Header().Add(name, value) }
func (s suiteContext) JSON(status int, v any) error    { return s.c.JSON(status, v) }
func (s suiteContext) NoContent(status int) error      { return s.c.NoContent(status) }

func (s suiteContext) SetCookie(name, value string) {
	s.c.SetCookie(&http.Cookie{Name: name, Value: value})
}

func (s suiteContext) FormFile(name string) (io.ReadCloser, error) {
	file, err := s.c.FormFile(name)
	if err != nil {
		return nil, err
	}
	return file.Open()
}

func (s suiteContext) File(path string) error {
	return s.c.File(path)
}

func (s suiteContext) Stream(r io.Reader) error {
	err := s.c.Stream(http.StatusOK, "text/plain", r)
	return errors.Join(err, http.NewResponseController(s.c.Response()).Flush())
}

func (s suiteContext) StreamUntilStopped(pause func()) error {
	for {
		if _, err := io.WriteString(s.c.Response(), "event\n"); err != nil {
			return nil //nolint:nilerr // The end of a stream is not a failure.
		}
		_ = http.NewResponseController(s.c.Response()).Flush()
		pause()
	}
}

func (suiteContext) Abort(status int) error {
	return echo.NewHTTPError(status)
}
