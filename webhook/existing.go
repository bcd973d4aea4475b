package webhook

import (
	"net/http"
	"slices"
	"strings"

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
//   - Work that goes on after the answer needs the context of idempotency.WithoutScope, and is outside of the promise.
//
// A request that the sender did not send is answered 401, and one without an id 400, before any database work. If only
// the handler finds the secrets, leave Sender.Verify nil: then everybody who knows an event's id gets its answer. What
// is no event, such as a question whether somebody is there, goes to the handler without a transaction. So does a GET
// or HEAD without an event, by which some senders ask.
//
// A sender that stops waiting does not stop the handler: its next delivery gets the answer. What the database fails is
// mended until the handler begins. The handler runs once for a request: if the sender never delivers again, as GitHub,
// take [Handler]. EventID panics as Handler does.
func EventID(db *gorm.DB, sender Sender, opts ...idempotency.Option) func(http.Handler) http.Handler {
	if sender.Verify == nil && sender.VerifyRequest == nil {
		sender.Verify = func(http.Header, []byte) error { return nil }
	}
	e := newEndpoint(db, sender)
	around := around{endpoint: e, undoes: func(status int) bool { return status < 200 || status > 299 }}
	opts = sender.options(e.config, opts)
	return func(next http.Handler) http.Handler {
		mounted := &mount{around: around, next: next}
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			event, reply, err := sender.read(w, r)
			switch {
			case err != nil && slices.Contains(changing, r.Method):
				e.fail(w, r, event, err)
			case reply != nil && reply.Unsigned: // which the handler could take for an event
				e.reply(w, r, reply)
			case err != nil || reply != nil:
				pass(w, r, event.Body, next)
			default:
				event.ID = strings.Clone(event.ID) // Fiber uses a request's memory again, while others wait for this id
				d := sender.delivery(event, opts)
				d.single = true
				mounted.serve(w, r, d, d.insist(r.Context(), db))
			}
		})
	}
}
