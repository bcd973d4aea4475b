package idempotencyfiber

import (
	"bufio"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/gofiber/fiber/v3"
)

// The middleware starts the grace period when the request's context ends, if the handler has flushed. This test replaces
// the middleware, so that it need not wait for that period.
func TestStreamReportsThatItsClientHasLeft(t *testing.T) {
	t.Parallel()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	client, err := net.Dial("tcp", listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()

	flushed := make(chan bool, 1)
	protect := func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			buffer := httptest.NewRecorder()
			next.ServeHTTP(buffer, r.Clone(r.Context()))
			flushed <- buffer.Flushed
		})
	}
	app := fiber.New()
	app.Post("/", func(c fiber.Ctx) error { return serve(c, protect) }, func(c fiber.Ctx) error {
		ctx := c.Context()
		_ = c.RequestCtx().Conn().SetReadDeadline(time.Unix(1, 0)) // An expired ReadTimeout must not stop the watcher.
		return c.SendStreamWriter(func(w *bufio.Writer) {
			_, _ = w.WriteString("event\n")
			_ = client.Close()
			<-ctx.Done()
		})
	})
	if _, err := io.WriteString(client, "POST / HTTP/1.1\r\nHost: shop\r\nContent-Length: 0\r\n\r\n"); err != nil {
		t.Fatal(err)
	}
	go func() { _ = app.Listener(listener, fiber.ListenConfig{DisableStartupMessage: true}) }()

	select {
	case ok := <-flushed:
		if !ok {
			t.Error("the stream was not flushed")
		}
	case <-time.After(time.Minute):
		t.Fatal("the request's context has not ended")
	}
}
