package webhook

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// middleware is what the middlewares have in common: an ordinary handler runs in the transaction of a delivery, and its
// answer waits for the commit.
type middleware struct {
	endpoint

	commit           CommitRule            // the application's rule, or nil
	commitsByDefault func(status int) bool // for statuses below 500
}

// errRolledBack is returned by a handler whose answer is given, and not kept.
var errRolledBack error = rolledBackError{}

type rolledBackError struct{}

func (rolledBackError) Error() string { return "webhook: " + rolledBackError{}.Reason() }

// Reason is what the list of failed events says: see docs/tickets.md.
func (rolledBackError) Reason() string {
	return "rolled back because of the handler's response: its status, RPC status or commit rule"
}

// protected marks the context of the handler of a delivery, so that the same middleware further inside lets the request
// pass. Its value is a *handlerState. The zero protected marks the context of any delivery.
type protected struct{ source, id string }

// handlerState is shared by the mounts that one run of a handler passes through.
type handlerState struct {
	visits sync.Map // in progress
	rules  commitRules

	// returned reports that the handler no longer holds the key. Its context may still be in use.
	returned atomic.Bool
}

// wrappedHandler is a middleware applied to one handler.
type wrappedHandler struct {
	middleware

	next http.Handler
}

// visit identifies a call of a mount's handler. It includes the path because a handler may rewrite the path and
// dispatch the request through its router a second time.
type visit struct {
	mount *wrappedHandler
	path  string
}

// forward hands a request on whose body was read.
func forward(w http.ResponseWriter, r *http.Request, body []byte, next http.Handler) {
	r.Body = io.NopCloser(bytes.NewReader(body))
	next.ServeHTTP(w, r)
}

// serveNested handles a request whose key is held by an enclosing call. It rejects a handler that calls itself.
func (m *wrappedHandler) serveNested(w http.ResponseWriter, r *http.Request, d delivery, state *handlerState) {
	current := visit{m, r.URL.Path}
	if _, recursive := state.visits.LoadOrStore(current, true); recursive {
		m.fail(w, r, Event{Source: d.source, ID: d.id}, idempotency.ErrReentrant)
		return
	}
	defer state.visits.Delete(current)
	state.rules.add(m.commit)
	forward(w, r, d.body, m.next)
}

// serve runs the handler for the first request of a delivery, and answers all of them. do makes the delivery.
func (m *wrappedHandler) serve(w http.ResponseWriter, r *http.Request, d delivery, do run) {
	mine, event := protected{d.source, d.id}, Event{Source: d.source, ID: d.id}
	if state, nested := r.Context().Value(mine).(*handlerState); nested && !state.returned.Load() {
		m.serveNested(w, r, d, state)
		return
	}
	var given *recorder
	end := func() {}
	defer func() { end() }() // as the server does, so that nobody writes by the handler's context from now on
	result, err := m.watch(r, event, do, func(tx *gorm.DB) error {
		given = newRecorder(w, m.responseLimit())
		defer given.leave()
		end()
		state := new(handlerState)
		defer state.returned.Store(true)
		state.rules.add(m.commit)
		state.visits.Store(visit{m, r.URL.Path}, true)
		var ctx context.Context
		ctx, end = context.WithCancel(context.WithValue(context.WithValue(tx.Statement.Context, protected{}, true), mine, state))
		mark := new(byte) // of this run alone
		inner := r.Clone(context.WithValue(ctx, mark, true))
		inner.Body = io.NopCloser(bytes.NewReader(d.body))
		limitRPCCompression(inner.Header)
		defer func() {
			if inner.MultipartForm != nil {
				_ = inner.MultipartForm.RemoveAll() // the server does not know of inner
			}
		}()
		m.next.ServeHTTP(given, inner)
		given.finish()
		switch {
		case !given.touched && r.Context().Value(mark) != nil: // Fiber has copied inner's context, and is about to run the handler
			m.db.Logger.Error(r.Context(), "%s", errHandlerDeferred.Error()) // Fiber does not say why somebody panicked
			panic(errHandlerDeferred)                                        // nothing else keeps Fiber from running the handler
		case given.bypassed(), given.leftToRouter():
			return errResponseBypassed
		}
		return m.storeOrRollBack(tx, r, given, &state.rules)
	})
	switch {
	case result != nil && result.Replayed:
		m.respondWithResult(w, result)
	case given != nil && err == nil:
		m.respond(w, given.status, given.sent, given.body.Bytes())
	case given != nil && errors.Is(err, errRolledBack):
		writeResponse(w, given.status, given.sent, given.body.Bytes())
		m.logFailure(r, event, given.status, err)
	default:
		if errors.Is(err, errResponseBypassed) && given.bypassed() {
			_ = http.NewResponseController(w).SetWriteDeadline(time.Unix(1, 0)) // the client must not hear of an effect that is undone
		}
		m.fail(w, r, event, err)
	}
}

// storeOrRollBack stores a response that commits. For any other it returns an error, which rolls the delivery back.
func (m *wrappedHandler) storeOrRollBack(tx *gorm.DB, r *http.Request, response *recorder, rules *commitRules) error {
	// A truncated body cannot be judged, and must not be sent as a success.
	if response.tooLarge && response.status < http.StatusMultipleChoices {
		return idempotency.ErrResponseTooLarge
	}
	failed, err := rpcFailed(r.Header, response)
	if err != nil {
		return err
	}
	if !failed && rules.accept(response, m.commitsByDefault) {
		return response.store(tx)
	}
	if err := idempotency.TransientError(tx.Statement.Context, nil); err != nil {
		return fmt.Errorf("%w: %w", errRolledBack, err)
	}
	return errRolledBack
}
