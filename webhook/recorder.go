package webhook

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// recorder is an http.ResponseWriter that buffers a response until the transaction has ended.
type recorder struct {
	// w is the underlying writer, which receives the response after the transaction.
	w http.ResponseWriter

	// ctx is the handler's context.
	ctx context.Context

	// onStream is called when the handler turns out to stream: it flushes repeatedly, or calls CloseNotify.
	onStream func()

	// outer is a copy of the headers that outer middleware had set on w before the handler ran.
	outer http.Header

	// startedBefore is true if a response had been written to w before the handler ran.
	startedBefore bool

	// ginOrEcho is true if w belongs to gin or Echo.
	ginOrEcho bool

	// limit is the maximum size of a stored body, in bytes.
	limit int

	// mu guards the fields below.
	mu sync.Mutex

	// header is the map that the handler modifies. While the handler runs it is the map of w, because other code may
	// have kept w, as session libraries do. Afterwards it is a copy.
	header http.Header

	// headerUsed is true once Header has been called.
	headerUsed bool

	// status is 0 until the handler writes a status or a body.
	status int

	// sent is the snapshot of header taken when net/http would have sent it. finish adds the trailers.
	sent http.Header

	body bytes.Buffer

	// writeErr is the error of the first write that was dropped.
	writeErr error

	// flushed is true once the handler has flushed.
	flushed bool

	// closeNotify is the channel of CloseNotify. It is nil until the first call.
	closeNotify chan bool

	// closed is true once the handler has returned or panicked. Later writes are not recorded.
	closed bool

	// touched is true if the handler wrote a status, a header or a body to the recorder. finish sets it.
	touched bool

	// failure is set by Rollback.
	failure *handlerFailure

	// passThrough is true if writes go directly to w. See close.
	passThrough bool
}

func newRecorder(ctx context.Context, w http.ResponseWriter, limit int, onStream func()) *recorder {
	header := w.Header()
	if header == nil {
		header = http.Header{}
	}
	return &recorder{
		w:             w,
		ctx:           ctx,
		onStream:      onStream,
		outer:         header.Clone(),
		startedBefore: responseStarted(w),
		ginOrEcho:     isGinOrEcho(w),
		header:        header,
		limit:         limit,
	}
}

// Header implements http.ResponseWriter.
func (rec *recorder) Header() http.Header {
	rec.mu.Lock()
	defer rec.mu.Unlock()
	rec.headerUsed = true
	return rec.header
}

// WriteHeader implements http.ResponseWriter.
func (rec *recorder) WriteHeader(status int) {
	rec.mu.Lock()
	defer rec.mu.Unlock()
	if rec.passThrough {
		maps.Copy(rec.w.Header(), rec.header)
		rec.w.WriteHeader(status)
		return
	}
	if rec.status != 0 || rec.closed {
		return
	}
	if status < 100 || status > 999 {
		panic(fmt.Sprintf("webhook: invalid status %d", status)) // net/http panics too.
	}
	if status < http.StatusOK {
		return // An informational response concerns only the waiting connection.
	}
	rec.status = status
	if !rec.ginOrEcho { // gin sets the Content-Type after the status.
		rec.freezeHeader()
	}
}

// Write implements http.ResponseWriter.
func (rec *recorder) Write(data []byte) (int, error) {
	rec.mu.Lock()
	defer rec.mu.Unlock()
	if rec.passThrough {
		return rec.w.Write(data)
	}
	if rec.closed {
		return 0, http.ErrHandlerTimeout
	}
	rec.freezeHeader()
	if rec.writeErr == nil {
		rec.writeErr = rec.checkWrite(len(data))
	}
	if rec.writeErr != nil {
		return 0, rec.writeErr
	}
	return rec.body.Write(data)
}

// checkWrite returns an error if the body cannot grow by size bytes. The caller must hold mu.
func (rec *recorder) checkWrite(size int) error {
	limit := maxResponseBytes // Other responses than a success may be sent without being stored.
	if isSuccess(rec.status) {
		if err := rec.ctx.Err(); err != nil {
			return err
		}
		limit = rec.limit
	}
	if rec.body.Len()+size > limit {
		return idempotency.ErrResponseTooLarge
	}
	return nil
}

// Flush implements http.Flusher, for handlers that require one. Nothing is sent before the commit.
func (rec *recorder) Flush() { _ = rec.FlushError() }

// FlushError is Flush for http.ResponseController. It fails once the handler's context has ended.
func (rec *recorder) FlushError() error {
	rec.WriteHeader(http.StatusOK)
	rec.mu.Lock()
	defer rec.mu.Unlock()
	if rec.flushed { // A single flush may only acknowledge a webhook, before slow work.
		rec.onStream()
	}
	rec.flushed = true
	return rec.ctx.Err()
}

// CloseNotify implements http.CloseNotifier, which gin's Stream uses. The channel receives a value when the handler's
// context ends. The delivery can then no longer commit.
func (rec *recorder) CloseNotify() <-chan bool {
	rec.mu.Lock()
	defer rec.mu.Unlock()
	if rec.closeNotify == nil {
		rec.onStream()
		rec.closeNotify = make(chan bool, 1)
		context.AfterFunc(rec.ctx, func() {
			rec.closeNotify <- true
			close(rec.closeNotify)
		})
	}
	return rec.closeNotify
}

// SetReadDeadline supports http.ResponseController, as do SetWriteDeadline and EnableFullDuplex. The recorder has no
// Unwrap method, because that would expose Hijack too.
func (rec *recorder) SetReadDeadline(deadline time.Time) error {
	return http.NewResponseController(rec.w).SetReadDeadline(deadline)
}

// SetWriteDeadline sets the deadline for writing the response after the commit.
func (rec *recorder) SetWriteDeadline(deadline time.Time) error {
	return http.NewResponseController(rec.w).SetWriteDeadline(deadline)
}

// EnableFullDuplex lets a handler read the request body after it has started to respond.
func (rec *recorder) EnableFullDuplex() error {
	return http.NewResponseController(rec.w).EnableFullDuplex()
}

// freezeHeader fixes the status and the headers, unless they are already fixed. The caller must hold mu.
func (rec *recorder) freezeHeader() {
	if rec.status == 0 {
		rec.status = http.StatusOK
	}
	if rec.sent == nil {
		rec.sent = rec.header.Clone()
	}
}

// finish completes the response after the handler has returned.
func (rec *recorder) finish() {
	rec.mu.Lock()
	defer rec.mu.Unlock()
	rec.restoreOuterHeader()
	changedHeader := rec.headerUsed && !equalHeaders(rec.header, rec.outer)
	rec.touched = rec.status != 0 || changedHeader && !rec.hasHeadersOfHTTPError()
	rec.closed = true
	rec.freezeHeader()
	rec.collectTrailers()
	if rec.sent.Get("Content-Length") != "" {
		rec.sent.Set("Content-Length", strconv.Itoa(rec.body.Len()))
	}
	for name := range rec.outer {
		if _, ok := rec.sent[name]; !ok {
			rec.sent[name] = nil // The handler deleted this header. The empty entry deletes it from replays too.
		}
	}
	sanitizeHeader(rec.sent)
}

// hasHeadersOfHTTPError reports whether the headers are those that http.Error sets. If the recorder has no status, it was
// called with the underlying writer, which shares the map. The caller must hold mu.
func (rec *recorder) hasHeadersOfHTTPError() bool {
	const plainText = "text/plain; charset=utf-8"
	becamePlainText := rec.header.Get("Content-Type") == plainText && rec.outer.Get("Content-Type") != plainText
	return becamePlainText && rec.header.Get("X-Content-Type-Options") == "nosniff"
}

// restoreOuterHeader takes the handler's headers off the underlying writer, whose response may yet be an error or a
// replay. The caller must hold mu.
func (rec *recorder) restoreOuterHeader() {
	shared := rec.header
	rec.header = shared.Clone()
	clear(shared)
	maps.Copy(shared, rec.outer.Clone())
}

// collectTrailers copies the trailers into sent, and declares all of them in its Trailer header. The caller must hold
// mu.
func (rec *recorder) collectTrailers() {
	names := declaredTrailers(rec.sent)
	for _, name := range names {
		if values, ok := rec.header[name]; ok {
			rec.sent[name] = values
		}
	}
	for key, values := range rec.header {
		name, isTrailer := strings.CutPrefix(key, http.TrailerPrefix)
		if !isTrailer {
			continue
		}
		name = http.CanonicalHeaderKey(name) // Header.Add does not canonicalize a key that has the prefix.
		if !slices.Contains(names, name) {
			names = append(names, name)
			if shadowed, ok := rec.sent[name]; ok {
				rec.sent[shadowedPrefix+name] = shadowed
			}
		}
		rec.sent[name] = values
		delete(rec.sent, key)
	}
	if len(names) > 0 {
		rec.sent["Trailer"] = names
	}
}

// close stops recording. If finish was not called, the handler has panicked. Echo responds to a panic through the
// writer that the middleware gave it, so its writes are then passed through to the underlying writer.
func (rec *recorder) close() {
	rec.mu.Lock()
	defer rec.mu.Unlock()
	panicked := !rec.closed
	if panicked {
		rec.restoreOuterHeader()
	}
	rec.passThrough = panicked && rec.ginOrEcho
	rec.closed = true
}

// store saves the response in the handler's transaction. It includes only the headers that the handler changed, and
// none of unstoredHeaders.
func (rec *recorder) store(tx *gorm.DB) error {
	header := rec.sent.Clone()
	maps.DeleteFunc(header, func(name string, values []string) bool {
		outerValues, ok := rec.outer[name]
		return ok && slices.Equal(outerValues, values)
	})
	for _, name := range unstoredHeaders {
		header.Del(name)
	}
	return idempotency.RespondRaw(tx, rec.status, header, rec.body.Bytes())
}
