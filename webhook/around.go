package webhook

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"sync"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// around is what the middlewares have in common: an ordinary handler runs in the transaction of a delivery, and its
// answer waits for the commit.
type around struct {
	endpoint

	undoes func(status int) bool // whether an answer undoes the handler's rows
}

// errUndone is returned by a handler whose answer is given, and not kept.
var errUndone error = undone{}

type undone struct{}

func (undone) Error() string { return "webhook: " + undone{}.Reason() }

// Reason is what the list of failed events says: see docs/tickets.md.
func (undone) Reason() string { return "the handler answered that the request had no effect" }

// protected marks the context of the handler of a delivery, so that the same middleware further inside lets the request
// pass. Its value is a *sync.Map of the visits in progress. The zero protected marks the context of any delivery.
type protected struct{ source, id string }

// mount is a middleware applied to one handler.
type mount struct {
	around

	next http.Handler
}

// visit identifies a call of a mount's handler. It includes the path because a handler may rewrite the path and
// dispatch the request through its router a second time.
type visit struct {
	mount *mount
	path  string
}

// pass hands a request on whose body was read.
func pass(w http.ResponseWriter, r *http.Request, body []byte, next http.Handler) {
	r.Body = io.NopCloser(bytes.NewReader(body))
	next.ServeHTTP(w, r)
}

// serveNested handles a request whose key is held by an enclosing call. It rejects a handler that calls itself.
func (m *mount) serveNested(w http.ResponseWriter, r *http.Request, d delivery, visits *sync.Map) {
	current := visit{m, r.URL.Path}
	if _, recursive := visits.LoadOrStore(current, true); recursive {
		m.fail(w, r, Event{Source: d.source, ID: d.id}, idempotency.ErrReentrant)
		return
	}
	defer visits.Delete(current)
	pass(w, r, d.body, m.next)
}

// serve runs the handler for the first request of a delivery, and answers all of them. do makes the delivery.
func (m *mount) serve(w http.ResponseWriter, r *http.Request, d delivery, do run) {
	mine, event := protected{d.source, d.id}, Event{Source: d.source, ID: d.id}
	if visits, nested := r.Context().Value(mine).(*sync.Map); nested {
		m.serveNested(w, r, d, visits)
		return
	}
	var given *recorder
	end := func() {}
	defer func() { end() }() // as the server does, so that nobody writes by the handler's context from now on
	result, err := m.watch(r, event, do, func(tx *gorm.DB) error {
		given = newRecorder(w, m.answerLimit())
		defer given.leave()
		end()
		visits := new(sync.Map)
		visits.Store(visit{m, r.URL.Path}, true)
		var ctx context.Context
		ctx, end = context.WithCancel(context.WithValue(context.WithValue(tx.Statement.Context, protected{}, true), mine, visits))
		mark := new(byte) // of this run alone
		inner := r.Clone(context.WithValue(ctx, mark, true))
		inner.Body = io.NopCloser(bytes.NewReader(d.body))
		defer func() {
			if inner.MultipartForm != nil {
				_ = inner.MultipartForm.RemoveAll() // the server does not know of inner
			}
		}()
		m.next.ServeHTTP(given, inner)
		given.end()
		switch {
		case !given.touched && r.Context().Value(mark) != nil: // Fiber has copied inner's context, and is about to run the handler
			m.db.Logger.Error(r.Context(), "%s", errLater.Error()) // Fiber does not say why somebody panicked
			panic(errLater)                                        // nothing else keeps Fiber from running the handler
		case given.elsewhere(), given.unanswered():
			return errElsewhere
		case m.undoes(given.status):
			if err := idempotency.TransientError(tx.Statement.Context, nil); err != nil {
				return fmt.Errorf("%w: %w", errUndone, err)
			}
			return errUndone
		}
		return given.keep(tx)
	})
	switch {
	case result != nil && result.Replayed:
		m.respondWith(w, result)
	case given != nil && err == nil:
		m.respond(w, given.status, given.sent, given.body.Bytes())
	case given != nil && errors.Is(err, errUndone):
		write(w, given.status, given.sent, given.body.Bytes())
		m.log(r, event, given.status, err)
	default:
		if errors.Is(err, errElsewhere) && given.elsewhere() {
			_ = http.NewResponseController(w).SetWriteDeadline(time.Unix(1, 0)) // the client must not hear of an effect that is undone
		}
		m.fail(w, r, event, err)
	}
}
