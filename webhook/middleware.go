package webhook

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// middleware is the part that EventID and IdempotencyKey share. It runs an ordinary http.Handler in the transaction of
// a delivery, and buffers the response until the transaction has ended.
type middleware struct {
	endpoint

	// commit is the application's rule. It may be nil.
	commit CommitRule

	// commitsByDefault decides for statuses below 500 if the application has no rule.
	commitsByDefault func(status int) bool
}

// wrappedHandler is a middleware applied to one handler.
type wrappedHandler struct {
	middleware

	next http.Handler
}

// serve runs the handler for the first request of a delivery, and replays the stored response to its duplicates.
func (h *wrappedHandler) serve(w http.ResponseWriter, r *http.Request, d delivery) {
	state := enclosingState(r.Context(), d)
	if state != nil {
		h.serveNested(w, r, d, state)
		return
	}
	x := &exchange{handler: h, w: w, r: r, delivery: d}
	// Like http.Server, cancel the handler's context after the response, so that it cannot be used for further writes.
	defer x.cancelHandlerContext()
	result, err := h.process(r, d, x.runHandler)
	x.reply(result, err)
}

// forward passes a request whose body has been read to next.
func forward(w http.ResponseWriter, r *http.Request, body []byte, next http.Handler) {
	r.Body = io.NopCloser(bytes.NewReader(body))
	next.ServeHTTP(w, r)
}

// exchange is the state of one request and its response.
type exchange struct {
	handler  *wrappedHandler
	w        http.ResponseWriter
	r        *http.Request
	delivery delivery

	// response holds what the handler wrote. It is nil if the handler has not run.
	response *recorder

	// cancel cancels the handler's context. It is nil if the handler has not run.
	cancel context.CancelFunc
}

// runHandler calls the handler inside the delivery's transaction. An error rolls the transaction back.
func (x *exchange) runHandler(tx *gorm.DB) error {
	x.response = newRecorder(x.w, x.handler.responseLimit())
	defer x.response.close()

	state := newHandlerState(x.handler, x.r)
	defer state.returned.Store(true)

	inner := x.handlerRequest(tx.Statement.Context, state)
	defer removeUploads(inner) // The server cleans up only the original request.

	x.handler.next.ServeHTTP(x.response, inner)
	x.response.finish()

	if err := x.checkRouter(state); err != nil {
		return err
	}
	if err := x.verdict(tx.Statement.Context, state); err != nil {
		return err
	}
	return x.response.store(tx)
}

// handlerRequest returns the copy of the request that the handler receives. Its context is derived from txCtx, which
// routes the handler's statements to the transaction.
func (x *exchange) handlerRequest(txCtx context.Context, state *handlerState) *http.Request {
	x.cancelHandlerContext() // Only the latest run's context stays usable.
	ctx, cancel := context.WithCancel(withHandlerState(txCtx, x.delivery, state))
	x.cancel = cancel

	inner := x.r.Clone(context.WithValue(ctx, runKey{state: state}, true))
	inner.Body = io.NopCloser(bytes.NewReader(x.delivery.body))
	limitRPCCompression(inner.Header)
	return inner
}

func (x *exchange) cancelHandlerContext() {
	if x.cancel != nil {
		x.cancel()
	}
}

// verdict returns nil if the handler's response commits the transaction, and otherwise the reason for rolling back.
func (x *exchange) verdict(txCtx context.Context, state *handlerState) error {
	// A truncated body cannot be checked, and must not be sent as a success.
	if x.response.tooLarge && x.response.status < http.StatusMultipleChoices {
		return idempotency.ErrResponseTooLarge
	}
	failed, err := rpcFailed(x.r.Header, x.response)
	if err != nil {
		return err
	}
	if !failed && state.rules.accept(x.response, x.handler.commitsByDefault) {
		return nil
	}
	// An http.Handler cannot return its error. Include a transient database failure, if there was one, for the log.
	if err := idempotency.TransientError(txCtx, nil); err != nil {
		return fmt.Errorf("%w: %w", errRolledBack, err)
	}
	return errRolledBack
}

// reply writes the response to the client once the transaction has ended.
func (x *exchange) reply(result *idempotency.Result, err error) {
	response := x.response
	handlerRan := response != nil
	switch {
	case err == nil && result.Replayed:
		x.handler.respondWithResult(x.w, result)
	case err == nil && handlerRan:
		x.handler.respond(x.w, response.status, response.sent, response.body.Bytes())
	case errors.Is(err, errRolledBack) && handlerRan:
		writeResponse(x.w, response.status, response.sent, response.body.Bytes())
		x.handler.logFailure(x.r, x.delivery.event(), response.status, err)
	case errors.Is(err, errResponseBypassed) && response.bypassed():
		// The handler has written directly to the client, which must not see a success that was rolled back. A deadline
		// in the past makes the pending writes fail.
		_ = http.NewResponseController(x.w).SetWriteDeadline(time.Unix(1, 0))
		x.handler.fail(x.w, x.r, x.delivery.event(), err)
	default:
		x.handler.fail(x.w, x.r, x.delivery.event(), err)
	}
}

// removeUploads deletes the temporary files of a request's multipart form, if it was parsed.
func removeUploads(r *http.Request) {
	if r.MultipartForm != nil {
		_ = r.MultipartForm.RemoveAll()
	}
}

// errRolledBack rolls back a delivery whose response is sent to the client but not stored.
var errRolledBack error = rolledBackError{}

type rolledBackError struct{}

func (e rolledBackError) Error() string { return "webhook: " + e.Reason() }

// Reason returns the text shown in the list of failed events. See docs/troubleshooting.md.
func (rolledBackError) Reason() string {
	return "the handler responded with a failure (HTTP status, RPC status or commit rule), so it was rolled back"
}
