package idempotencygin

import (
	"bufio"
	"fmt"
	"net"
	"net/http"

	"github.com/gin-gonic/gin"
)

// notWritten is the size that gin reports until the status has been written.
const notWritten = -1

// responseWriter is a gin.ResponseWriter for the middleware's buffer. As with gin's own, the status can change until
// the first write.
type responseWriter struct {
	buffer http.ResponseWriter
	status int
	size   int

	// statusSet is true once a handler has set the status.
	statusSet bool
}

// newResponseWriter starts with the status of outer, which is 404 or 405 for a request that matches no route.
func newResponseWriter(buffer http.ResponseWriter, outer gin.ResponseWriter) *responseWriter {
	return &responseWriter{buffer: buffer, status: outer.Status(), size: notWritten}
}

func (w *responseWriter) Header() http.Header { return w.buffer.Header() }
func (w *responseWriter) Status() int         { return w.status }
func (w *responseWriter) Size() int           { return w.size }
func (w *responseWriter) Written() bool       { return w.size != notWritten }

// Unwrap supports http.ResponseController.
func (w *responseWriter) Unwrap() http.ResponseWriter { return w.buffer }

func (w *responseWriter) WriteHeader(status int) {
	if status > 0 && !w.Written() { // gin passes -1 to keep the status.
		w.status = status
		w.statusSet = true
	}
}

func (w *responseWriter) WriteHeaderNow() {
	if !w.Written() {
		w.size = 0
		w.buffer.WriteHeader(w.status)
	}
}

func (w *responseWriter) Write(data []byte) (int, error) {
	w.WriteHeaderNow()
	n, err := w.buffer.Write(data)
	w.size += n
	return n, err
}

func (w *responseWriter) WriteString(text string) (int, error) { return w.Write([]byte(text)) }

// Flush fixes the status. Nothing is sent before the commit.
func (w *responseWriter) Flush() { _ = w.FlushError() }

// FlushError is Flush for http.ResponseController. It fails once the handler's context has ended.
func (w *responseWriter) FlushError() error {
	w.WriteHeaderNow()
	return http.NewResponseController(w.buffer).Flush()
}

// CloseNotify ends c.Stream when the handler's context ends. The middleware then rolls back.
func (w *responseWriter) CloseNotify() <-chan bool {
	notifier, ok := w.buffer.(interface{ CloseNotify() <-chan bool })
	if !ok {
		return nil
	}
	return notifier.CloseNotify()
}

func (*responseWriter) Pusher() http.Pusher { return nil }

func (*responseWriter) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	return nil, nil, fmt.Errorf("idempotencygin: a protected handler cannot hijack the connection: %w", http.ErrNotSupported)
}

// checkedWriter checks the status with which outer middleware responds to a handler's error.
type checkedWriter struct {
	gin.ResponseWriter

	checkStatus func(status int) int
}

func (w *checkedWriter) WriteHeader(status int) { w.ResponseWriter.WriteHeader(w.checkStatus(status)) }

// Unwrap supports http.ResponseController.
func (w *checkedWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
