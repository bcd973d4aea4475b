package idempotencyfiber

import (
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"syscall"
	"time"

	"github.com/gofiber/fiber/v3"
)

// Fiber notices that a connection has closed only when it writes to it, and the middleware writes nothing before the
// commit. This file examines the connection instead.

// watchDelay is how long a stream runs before its client is watched. Most files and streams end sooner, and their
// connections stay reusable.
const watchDelay = time.Second

// clientWatcher detects that the client of a streamed response has left.
type clientWatcher struct {
	c       fiber.Ctx
	onLeave func()

	// tookConnection is true if the watcher has read from the connection, which then cannot serve another request.
	tookConnection bool
}

// watch calls onLeave if the client closes its connection before stop is called. The request must have been read.
func (w *clientWatcher) watch() (stop func()) {
	conn := w.c.RequestCtx().Conn()
	if socketOf(conn) == nil {
		return func() {}
	}
	reading := make(chan struct{})
	done := make(chan struct{})
	timer := time.AfterFunc(watchDelay, func() {
		defer close(done)
		_ = conn.SetReadDeadline(time.Time{}) // Fiber's ReadTimeout was for the request.
		close(reading)
		_, err := io.Copy(io.Discard, conn)
		if !errors.Is(err, os.ErrDeadlineExceeded) {
			w.onLeave()
		}
	})
	return func() {
		if timer.Stop() {
			return
		}
		w.tookConnection = true
		<-reading
		_ = conn.SetReadDeadline(time.Unix(1, 0))
		<-done
	}
}

// dropped reports whether the handler has closed the connection without a response, as c.Drop does. c.End closes it too,
// but sets Content-Length when it sends the response.
func dropped(c fiber.Ctx) bool {
	response := c.Response()
	hasBody := response.IsBodyStream() || len(response.Body()) > 0
	hasLength := response.Header.ContentLength() != 0 || len(response.Header.Peek(fiber.HeaderContentLength)) > 0
	if response.StatusCode() != http.StatusOK || hasBody || hasLength {
		return false
	}
	socket := socketOf(c.RequestCtx().Conn())
	return socket != nil && errors.Is(socket.Control(func(uintptr) {}), net.ErrClosed)
}

// socketOf returns the socket of conn, or nil if it exposes none. The connections of app.Test and of Fiber's adaptor
// have none, and must not be read.
func socketOf(conn net.Conn) syscall.RawConn {
	if encrypted, ok := conn.(*tls.Conn); ok {
		conn = encrypted.NetConn()
	}
	exposed, ok := conn.(syscall.Conn)
	if !ok {
		return nil
	}
	socket, err := exposed.SyscallConn()
	if err != nil {
		return nil
	}
	return socket
}
