package webhook

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// EventID is a middleware for a webhook endpoint that exists already. An event takes effect once, and when it comes
// again the sender gets the first answer, with the header Idempotent-Replayed: true:
//
//	mux.Handle("POST /webhooks/stripe", webhook.EventID(db, webhook.Stripe(secret))(existing))
//
// The wrapped handler is an ordinary one. It verifies, decodes, writes through db.WithContext(r.Context()) and answers
// by itself, as before. What it writes is committed with its answer, and the sender is answered after that. What
// [IdempotencyKey] says of handlers and of routers is true here too.
//
//   - An answer of 2xx is kept, and so are the handler's rows.
//   - Any other answer undoes everything, because senders deliver again after it. So does a panic.
//   - Set Sender.Commit if the handler reports failures with a 2xx status.
//   - Work that goes on after the answer needs the context of idempotency.WithoutScope, and is outside of the promise.
//
// A request that fails verification gets 401, and one without an ID gets 400, before any database work. If only the
// handler has the secrets, leave Sender.Verify nil; anyone who knows an event's ID can then get its stored response.
//
// Pings and handshakes reach the handler without a transaction: see Sender.Handshake. So does a verified GET without
// an ID, with a warning in the log, unless Sender.RequestID or Sender.Handshake is set. To deduplicate callbacks that
// have their ID in the URL, set Sender.RequestID.
//
// A sender that stops waiting does not stop the handler: its next delivery gets the answer. What the database fails is
// mended until the handler begins. The handler runs once for a request: if the sender never delivers again, as GitHub,
// take [Handler]. EventID panics as Handler does.
func EventID(db *gorm.DB, sender Sender, opts ...idempotency.Option) func(http.Handler) http.Handler {
	if sender.Verify == nil && sender.VerifyRequest == nil {
		sender.Verify = func(http.Header, []byte) error { return nil }
	}
	e := newEndpoint(db, sender)
	around := middleware{endpoint: e, commit: sender.Commit, commitsByDefault: func(status int) bool { return status >= 200 && status <= 299 }}
	options := sender.options(e.config, opts)
	warnedOfProbe := new(atomic.Bool) // shared, because router adapters apply the middleware for each request
	return func(next http.Handler) http.Handler {
		mounted := &eventHandler{wrappedHandler: wrappedHandler{middleware: around, next: next}, sender: sender, options: options, warnedOfProbe: warnedOfProbe}
		return http.HandlerFunc(mounted.serveRequest)
	}
}

// eventHandler is EventID applied to one handler.
type eventHandler struct {
	wrappedHandler

	sender        Sender
	options       eventOptions
	warnedOfProbe *atomic.Bool
}

func (m *eventHandler) serveRequest(w http.ResponseWriter, r *http.Request) {
	body, err := readBody(w, r, m.sender.MaxBody)
	if err != nil {
		m.fail(w, r, Event{Source: m.sender.Source}, err)
		return
	}
	if m.sender.isDeclaredHandshake(r, body) {
		forward(w, r, body, m.next)
		return
	}
	event, reply, err := m.sender.parse(r, body)
	switch {
	case err != nil:
		m.serveInvalid(w, r, event, err)
	case reply != nil && reply.Unsigned: // which the handler could take for an event
		m.writeReply(w, r, reply)
	case reply != nil:
		forward(w, r, body, m.next)
	case m.sender.looksLikeHandshake(r, body): // An ID function that hashes the body accepts any request.
		m.serveHandshake(w, r)
	default:
		event.ID = strings.Clone(event.ID) // Fiber uses a request's memory again, while others wait for this id
		d := m.sender.delivery(event, m.options)
		d.handlerRunsOnce = true
		m.serve(w, r, d, d.withRetry(r.Context(), m.db))
	}
}

// serveInvalid handles a request that failed verification or has no event ID.
func (m *eventHandler) serveInvalid(w http.ResponseWriter, r *http.Request, event Event, err error) {
	verified := !errors.Is(err, ErrSignature)
	requiresID := m.sender.RequestID != nil || m.sender.Handshake != nil
	switch {
	case slices.Contains(mutatingMethods, r.Method):
		m.fail(w, r, event, err)
	case m.sender.looksLikeHandshake(r, event.Body):
		m.serveHandshake(w, r)
	case verified && !requiresID:
		m.warnUnprotected(r)
		forward(w, r, event.Body, m.next)
	default:
		m.fail(w, r, event, fmt.Errorf("%w; if this request is a handshake, accept it in Sender.Handshake", err))
	}
}

// serveHandshake passes on a request that the default rule takes for a handshake, and warns if it could be an event.
func (m *eventHandler) serveHandshake(w http.ResponseWriter, r *http.Request) {
	// A plain GET is usually a periodic probe, but could be a callback that has its ID in the path.
	plainGet := r.Method == http.MethodGet && !hasChallenge(r)
	firstPlainGet := plainGet && !m.warnedOfProbe.Swap(true)
	if firstPlainGet || !hasOnlyHandshakeParameters(r.URL.Query()) {
		m.warnUnprotected(r)
	}
	forward(w, r, nil, m.next)
}

func (m *eventHandler) warnUnprotected(r *http.Request) {
	m.db.Logger.Warn(r.Context(), "webhook: %s %s: a request for source %q has no event ID and reaches the handler unprotected: "+
		"set Sender.RequestID if it is an event, or Sender.Handshake if it is not", r.Method, r.URL.EscapedPath(), m.sender.Source)
}
