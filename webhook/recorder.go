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
	"github.com/gorm-idempotency/idempotency/internal/verdict"
)

// recorder is an http.ResponseWriter that buffers a response until the transaction has ended.
type recorder struct {
	// w is the underlying writer, which receives the response after the transaction.
	w http.ResponseWriter

	// ctx is the handler's context.
	ctx context.Context

	// state is that of the handler, whose errors Rollback and Overrule review.
	state *handlerState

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

	// header is the map that the handler modifies. It starts as a copy of outer. It must not be read after finish,
	// because a goroutine that outlives the handler may be modifying it.
	header http.Header

	// underlying is the header map of w. The handler can reach it too if other code has kept w, as session libraries do.
	underlying http.Header

	// merged is a copy of underlying, as it was when its changes were last merged into header.
	merged http.Header

	// headerSet is true once the handler is known to have modified header itself. lastSeen is what it is compared with.
	headerSet bool
	lastSeen  http.Header

	// status is 0 until the handler writes a status or a body.
	status int

	// sent is the snapshot of header taken when net/http would have sent it. finish adds the trailers.
	sent http.Header

	body bytes.Buffer

	// writeErr is the error of the first write that was dropped.
	writeErr error

	// flushed is true once the handler has flushed.
	flushed bool

	// streams is true once the handler has flushed repeatedly, or called CloseNotify.
	streams bool

	// outlastedClient is true if the handler has written its status, or a part of its body, since the client left.
	outlastedClient bool

	// endedWithClient is true if the client's departure appears to have cut the response short. finish sets it.
	endedWithClient bool

	// closeNotify is the channel of CloseNotify. It is nil until the first call.
	closeNotify chan bool

	// closed is true once the handler has returned or panicked. Later writes are not recorded.
	closed bool

	// touched is true if the handler wrote a status, a header or a body to the recorder. finish sets it.
	touched bool

	// wroteUnderlying is true if the handler appears to have responded on w instead of the recorder. finish sets it.
	wroteUnderlying bool

	// failure is set by Rollback.
	failure *handlerFailure

	// passThrough is true if writes go directly to w. See close.
	passThrough bool
}

func newRecorder(ctx context.Context, w http.ResponseWriter, limit int, state *handlerState) *recorder {
	underlying := w.Header()
	if underlying == nil {
		underlying = http.Header{}
	}
	outer := underlying.Clone()
	return &recorder{
		w:             w,
		ctx:           ctx,
		state:         state,
		outer:         outer,
		startedBefore: responseStarted(w),
		ginOrEcho:     isGinOrEcho(w),
		header:        outer.Clone(),
		underlying:    underlying,
		merged:        outer,
		lastSeen:      outer,
		limit:         limit,
	}
}

// Header implements http.ResponseWriter.
func (rec *recorder) Header() http.Header {
	rec.mu.Lock()
	defer rec.mu.Unlock()
	if !rec.closed {
		rec.mergeUnderlying()
	}
	return rec.header
}

// mergeUnderlying applies the latest changes of the underlying writer's headers to the handler's, so that both writers
// appear to share them. The maps are separate because a response that bypasses the recorder shows only in the underlying
// one. The caller must hold mu.
//
// If a header has changed on both writers, the order of the changes is unknown, and the underlying writer's value
// usually wins. The values of sessionHeaders are combined.
func (rec *recorder) mergeUnderlying() {
	rec.w.Header() // An enclosing recorder brings its map up to date.
	if equalHeaders(rec.underlying, rec.merged) {
		return
	}
	rec.headerSet = rec.handlerSetHeader()
	applyHeaderChanges(rec.header, rec.merged, rec.underlying)
	rec.merged = rec.underlying.Clone()
	rec.lastSeen = rec.header.Clone()
}

// handlerSetHeader reports whether a header was modified through the recorder. The caller must hold mu.
func (rec *recorder) handlerSetHeader() bool {
	return rec.headerSet || !equalHeaders(rec.header, rec.lastSeen)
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
	rec.outlastedClient = rec.state.clientLeft()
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
	if len(data) > 0 {
		rec.outlastedClient = rec.state.clientLeft()
	}
	return rec.body.Write(data)
}

// checkWrite returns an error if the body cannot grow by size bytes. The caller must hold mu.
func (rec *recorder) checkWrite(size int) error {
	limit := maxResponseBytes // Other responses than a success may be sent without being stored.
	if verdict.IsSuccess(rec.status) {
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
		rec.streams = true
		rec.state.limitStream()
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
		rec.streams = true
		rec.state.limitStream()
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
		rec.mergeUnderlying()
		rec.sent = rec.header.Clone()
	}
}

// finish completes the response after the handler has returned.
func (rec *recorder) finish() {
	rec.mu.Lock()
	defer rec.mu.Unlock()
	rec.mergeUnderlying()
	rec.touched = rec.status != 0 || rec.handlerSetHeader()
	rec.wroteUnderlying = rec.status == 0 && rec.underlyingDescribesResponse()
	rec.closed = true
	rec.freezeHeader()
	rec.restoreOuterHeader()
	rec.collectTrailers()
	rec.endedWithClient = rec.state.clientLeft() && rec.looksTruncated()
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

// looksTruncated reports whether a response whose client has left is shorter than declared, or is a stream that has not
// continued since. The caller must hold mu.
//
// The handler may have stopped on a context that outer middleware saved, which the recorder cannot see. The check of a
// stream can therefore be wrong in both directions. A truncated stream is stored if its handler writes once more before
// it stops. A complete one is rolled back if the client leaves after the last write, while the handler is still
// working.
func (rec *recorder) looksTruncated() bool {
	if declared, err := strconv.Atoi(rec.sent.Get("Content-Length")); err == nil {
		return rec.body.Len() < declared
	}
	return rec.streams && !rec.outlastedClient
}

// restoreOuterHeader takes the handler's headers off the underlying writer, whose response may yet be an error or a
// replay. The caller must hold mu.
func (rec *recorder) restoreOuterHeader() {
	clear(rec.underlying)
	maps.Copy(rec.underlying, rec.outer.Clone())
}

// firstHeader returns the headers for the first response. They include what AfterCommit functions have set on the
// underlying writer since the handler returned.
func (rec *recorder) firstHeader() http.Header {
	header := rec.sent.Clone()
	applyHeaderChanges(header, rec.outer, rec.w.Header())
	return header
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
