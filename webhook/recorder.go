package webhook

import (
	"bytes"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// recorder keeps an answer until the transaction has ended.
type recorder struct {
	w       http.ResponseWriter // that the answer will go to
	outer   http.Header         // what middleware had set there
	written bool                // whether it had been answered
	router  bool                // w is gin's or Echo's
	header  http.Header         // begins as outer
	limit   int                 // of the body, in bytes

	mu       sync.Mutex
	status   int         // 0: not yet written
	sent     http.Header // as it was then
	body     bytes.Buffer
	tooLarge bool
	ended    bool
	touched  bool // the handler has answered here
	panicked bool
}

func newRecorder(w http.ResponseWriter, limit int) *recorder {
	outer := w.Header()
	a := &recorder{w: w, outer: make(http.Header, len(outer)), written: written(w), router: answersErrors(w), limit: limit}
	maps.Copy(a.outer, outer.Clone())
	a.header = a.outer.Clone()
	return a
}

// Header implements http.ResponseWriter.
func (a *recorder) Header() http.Header { return a.header }

// WriteHeader implements http.ResponseWriter.
func (a *recorder) WriteHeader(status int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	switch {
	case a.panicked:
		maps.Copy(a.w.Header(), a.header)
		a.w.WriteHeader(status)
	case a.status != 0 || a.ended:
	case status < 100 || status > 999:
		panic(fmt.Sprintf("webhook: invalid status %d", status)) // as net/http does
	case status >= 200: // what comes before is about a connection that waits
		a.status = status
		if !a.router { // gin sets the Content-Type after the status
			a.send()
		}
	}
}

// Write implements http.ResponseWriter.
func (a *recorder) Write(text []byte) (int, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	switch {
	case a.panicked:
		return a.w.Write(text)
	case a.ended:
		return 0, http.ErrHandlerTimeout
	}
	a.send()
	if a.body.Len()+len(text) > a.limit {
		a.tooLarge = true
		return 0, idempotency.ErrResponseTooLarge
	}
	return a.body.Write(text)
}

// send fixes the status and the headers.
func (a *recorder) send() {
	if a.status == 0 {
		a.status = http.StatusOK
	}
	if a.sent == nil {
		a.sent = a.header.Clone()
	}
}

// Flush implements http.Flusher, for handlers that insist on one. Nothing is sent before the commit.
func (a *recorder) Flush() { a.WriteHeader(http.StatusOK) }

// CloseNotify implements http.CloseNotifier, without which gin's Stream panics. Nobody goes away from an answer that
// waits.
func (a *recorder) CloseNotify() <-chan bool { return make(chan bool) }

// SetReadDeadline, SetWriteDeadline and EnableFullDuplex are for http.ResponseController. An Unwrap would lend Hijack
// too.
func (a *recorder) SetReadDeadline(deadline time.Time) error {
	return http.NewResponseController(a.w).SetReadDeadline(deadline)
}

// SetWriteDeadline sets the deadline for the answer that follows the commit.
func (a *recorder) SetWriteDeadline(deadline time.Time) error {
	return http.NewResponseController(a.w).SetWriteDeadline(deadline)
}

// EnableFullDuplex lets a handler read the body after it has begun to answer.
func (a *recorder) EnableFullDuplex() error {
	return http.NewResponseController(a.w).EnableFullDuplex()
}

// equalHeaders compares headers.
func equalHeaders(a, b http.Header) bool { return maps.EqualFunc(a, b, slices.Equal) }

// finish closes the answer.
func (a *recorder) finish() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.touched = a.status != 0 || !equalHeaders(a.header, a.outer)
	a.send()
	a.ended = true
	a.collectTrailers()
	if a.sent.Get("Content-Length") != "" {
		a.sent.Set("Content-Length", strconv.Itoa(a.body.Len()))
	}
	for name := range a.outer {
		if _, ok := a.sent[name]; !ok {
			a.sent[name] = nil // deleted, also for those who ask again
		}
	}
	for name, values := range a.sent {
		if mended, ok := sanitizeHeader(name, values); ok {
			a.sent[name] = mended
		} else {
			delete(a.sent, name)
		}
	}
}

// shadowedPrefix is prepended to the stored name of a header if a trailer has the same name, as RPC metadata may.
const shadowedPrefix = "Idempotent-Header-"

// collectTrailers copies the trailers into sent, and declares all of them in its Trailer header.
func (a *recorder) collectTrailers() {
	names := declaredTrailers(a.sent)
	for _, name := range names {
		if values, set := a.header[name]; set {
			a.sent[name] = values
		}
	}
	for key, values := range a.header {
		name, isTrailer := strings.CutPrefix(key, http.TrailerPrefix)
		if !isTrailer {
			continue
		}
		name = http.CanonicalHeaderKey(name) // Header.Add leaves a key with the prefix as it is
		if !slices.Contains(names, name) {
			names = append(names, name)
			if shadowed, set := a.sent[name]; set {
				a.sent[shadowedPrefix+name] = shadowed
			}
		}
		a.sent[name] = values
		delete(a.sent, key)
	}
	if len(names) > 0 {
		a.sent["Trailer"] = names
	}
}

// sanitizeHeader makes of a header what a client can read and a row can hold. net/http does the same with line breaks and names,
// but at the very last, when the answer would have been refused.
func sanitizeHeader(name string, values []string) (mended []string, ok bool) {
	for _, c := range []byte(name) {
		if c <= ' ' || c >= 0x7f || strings.IndexByte(`()<>@,;:\"/[]?={}`, c) >= 0 {
			return nil, false
		}
	}
	mended = make([]string, len(values))
	for i, value := range values {
		if !utf8.ValidString(value) { // Latin-1, as HTTP once had it
			letters := make([]rune, len(value))
			for at := range len(value) {
				letters[at] = rune(value[at])
			}
			value = string(letters)
		}
		mended[i] = strings.TrimSpace(strings.Map(func(c rune) rune {
			if c < ' ' && c != '\t' || c == 0x7f {
				return ' '
			}
			return c
		}, value))
	}
	return mended, true
}

// leave hands the answer over to Echo, which answers a panic by the writer that the middleware gave to it.
func (a *recorder) leave() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.panicked = !a.ended && a.router
	a.ended = true
}

// store stores the answer with the handler's rows: the headers that the handler has changed, and none that are about one
// connection or client.
func (a *recorder) store(tx *gorm.DB) error {
	if a.tooLarge {
		return idempotency.ErrResponseTooLarge
	}
	kept := a.sent.Clone()
	maps.DeleteFunc(kept, func(name string, values []string) bool {
		earlier, set := a.outer[name]
		return set && slices.Equal(earlier, values)
	})
	for _, name := range []string{
		"Set-Cookie", "Date", "Connection", "Keep-Alive", "Proxy-Authenticate", "Proxy-Connection", "Te", "Transfer-Encoding", "Upgrade",
	} {
		kept.Del(name)
	}
	return idempotency.RespondRaw(tx, a.status, kept, a.body.Bytes())
}

func writeResponse(w http.ResponseWriter, status int, header http.Header, body []byte) {
	trailers := declaredTrailers(header)
	for name, values := range header {
		if !slices.Contains(trailers, name) {
			w.Header()[strings.TrimPrefix(name, shadowedPrefix)] = values
		}
	}
	w.WriteHeader(status)
	if len(body) > 0 { // gin's middleware may still answer the handler's error
		_, _ = w.Write(body) //nolint:gosec,nolintlint // what the handler has answered, with its Content-Type; gosec sees it now and then
	}
	for _, name := range trailers {
		w.Header()[name] = header[name]
	}
}

// declaredTrailers are the names of the headers that come behind the body.
func declaredTrailers(header http.Header) (names []string) {
	for _, list := range header["Trailer"] {
		for name := range strings.SplitSeq(list, ",") {
			names = append(names, http.CanonicalHeaderKey(strings.TrimSpace(name)))
		}
	}
	return names
}
