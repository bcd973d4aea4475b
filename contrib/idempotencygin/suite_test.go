package idempotencygin_test

import (
	"compress/gzip"
	"context"
	"errors"
	"io"
	"net/http"
	"os"
	"testing"

	"github.com/gin-gonic/gin"

	"github.com/gorm-idempotency/idempotency/contrib/idempotencygin"
	"github.com/gorm-idempotency/idempotency/internal/testrig/routersuite"
)

func TestMain(m *testing.M) {
	gin.SetMode(gin.TestMode)
	os.Exit(m.Run())
}

func TestRouterSuite(t *testing.T) {
	t.Parallel()
	routersuite.Run(t, start)
}

func TestErrorHandlerCannotDiscardAWriteSilently(t *testing.T) {
	t.Parallel()
	routersuite.RunErrorHandler(t, start, routersuite.ChecksStatus)
}

func start(t *testing.T, app routersuite.App) string {
	var guards []gin.HandlerFunc
	for _, guard := range app.Guards {
		if guard.Sender != nil {
			guards = append(guards, idempotencygin.EventID(app.DB, *guard.Sender))
		} else {
			guards = append(guards, idempotencygin.IdempotencyKey(app.DB, customer, guard.Options...))
		}
	}
	handlers := []gin.HandlerFunc{func(c *gin.Context) {
		if err := app.Handler(suiteContext{c}); err != nil {
			_ = c.Error(err)
		}
	}}

	engine := gin.New()
	engine.Use(logRequests(app), compress, handleErrors(app), gin.RecoveryWithWriter(io.Discard), identify)
	group := &engine.RouterGroup
	switch app.Mount {
	case routersuite.OnRouter:
		engine.Use(guards...)
	case routersuite.OnGroup:
		group = engine.Group("", guards...)
	case routersuite.OnRoute:
		handlers = append(guards, handlers...)
	}
	for _, path := range routersuite.Paths {
		group.Any(path, handlers...)
	}
	return routersuite.Serve(t, engine)
}

func logRequests(app routersuite.App) gin.HandlerFunc {
	return func(c *gin.Context) {
		c.Next()
		entry := routersuite.LogEntry{Status: c.Writer.Status(), Size: max(c.Writer.Size(), 0), ContextErr: c.Request.Context().Err()}
		if last := c.Errors.Last(); last != nil {
			entry.Err = last.Err
		}
		app.Log(entry)
	}
}

func handleErrors(app routersuite.App) gin.HandlerFunc {
	return func(c *gin.Context) {
		c.Next()
		if len(c.Errors) == 0 {
			return
		}
		status, text := app.HandleError(c.Errors.Last().Err)
		if !c.Writer.Written() {
			c.String(status, text)
		}
	}
}

type gzipWriter struct {
	gin.ResponseWriter
	compressor *gzip.Writer
}

func (w gzipWriter) Write(data []byte) (int, error) {
	w.Header().Del("Content-Length")
	return w.compressor.Write(data)
}

func compress(c *gin.Context) {
	if c.GetHeader("Accept-Encoding") != "gzip" {
		return
	}
	compressor := gzip.NewWriter(c.Writer)
	defer compressor.Close()
	c.Header("Content-Encoding", "gzip")
	c.Writer = gzipWriter{ResponseWriter: c.Writer, compressor: compressor}
	c.Next()
}

func identify(c *gin.Context) {
	c.Header("X-Request-Id", c.GetHeader("X-Request-Id"))
	suiteContext{c}.SetCookie("visit", "1")
	_ = c.Query("tenant")
	c.Set("customer", c.GetHeader("X-Customer"))
}

func customer(c *gin.Context) string { return c.GetString("customer") }

type suiteContext struct{ c *gin.Context }

func (s suiteContext) RequestContext() context.Context { return s.c.Request.Context() }
func (s suiteContext) OwnContext() context.Context     { return s.c }
func (s suiteContext) BindJSON(v any) error            { return s.c.ShouldBindJSON(v) }
func (s suiteContext) Header(name string) string       { return s.c.GetHeader(name) }
func (s suiteContext) Query(name string) string        { return s.c.Query(name) }
func (s suiteContext) FormValue(name string) string    { return s.c.PostForm(name) }
func (s suiteContext) AddHeader(name, value string)    { s.c.Writer.Header().Add(name, value) }
func (s suiteContext) SetCookie(name, value string) {
	s.c.SetCookie(name, value, 0, "", "", true, true)
}

func (s suiteContext) FormFile(name string) (io.ReadCloser, error) {
	file, err := s.c.FormFile(name)
	if err != nil {
		return nil, err
	}
	return file.Open()
}

func (s suiteContext) JSON(status int, v any) error {
	s.c.JSON(status, v)
	return nil
}

func (s suiteContext) NoContent(status int) error {
	s.c.Status(status)
	return nil
}

func (s suiteContext) File(path string) error {
	s.c.File(path)
	return nil
}

func (s suiteContext) Stream(r io.Reader) (err error) {
	s.c.Status(http.StatusOK)
	s.c.Stream(func(w io.Writer) bool {
		_, err = io.Copy(w, r)
		return false
	})
	return err
}

func (s suiteContext) StreamUntilStopped(pause func()) error {
	s.c.Stream(func(w io.Writer) bool {
		_, _ = io.WriteString(w, "event\n")
		pause()
		return true
	})
	return nil
}

func (s suiteContext) Abort(status int) error {
	return s.c.AbortWithError(status, errors.New(http.StatusText(status)))
}
