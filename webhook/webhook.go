// Package webhook answers webhooks and API requests over HTTP, each of which takes effect once.
//
// [Handler] is a webhook endpoint:
//
//	endpoint := webhook.Handler(db, webhook.Stripe(secret), func(tx *gorm.DB, event webhook.Event) error {
//		var sent struct{ Type string }
//		if err := event.Decode(&sent); err != nil || sent.Type != "payment_intent.succeeded" {
//			return err // Stripe sends events of other types too
//		}
//		var paid struct{ Data struct{ Object Payment } }
//		if err := event.Decode(&paid); err != nil {
//			return err
//		}
//		return tx.Create(&paid.Data.Object).Error
//	})
//	mux.Handle("POST /webhooks/stripe", endpoint)
//
// [IdempotencyKey] protects the handlers of an API, without a change to them. Both work with any router that takes an
// http.Handler.
package webhook

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// Event is what a sender has delivered.
type Event struct {
	Source string      // the sender's name
	ID     string      // the idempotency key, as returned by Sender.ID
	Header http.Header // of this delivery: a duplicate's may differ
	Body   []byte      // not to be changed: the digest of the event is made of it

	// ProviderID is the webhook provider's own ID, to store or to pass to the provider's API. Unlike ID, it never
	// includes GitHub's hook ID, Slack's app ID or Shopify's topic, so events with different IDs can share it. For
	// Shopify it is the webhook ID or, if that header is absent, the event ID.
	//
	// Replacing Sender.ID or Sender.EarlierID of a preset does not affect it; it is empty if the replacement accepts a
	// request without the provider's ID. For a custom Sender it equals ID.
	ProviderID string

	// URL is the request's URL, with its path and query. Providers that deliver with GET send the event in the query.
	// It is authenticated only if the provider signs it, as Twilio does.
	URL *url.URL
}

// Decode reads the JSON body into v, as json.Unmarshal. A handler that returns its error undoes everything. If the body
// is no JSON the sender is answered 400, and else 500, since a corrected program may read the body.
func (e Event) Decode(v any) error {
	if err := json.Unmarshal(e.Body, v); err != nil {
		if !json.Valid(e.Body) {
			return fmt.Errorf("%w: it %s", ErrBody, describeInvalidJSON(e.Header, e.Body))
		}
		return fmt.Errorf("webhook: the body does not decode into a %T: %w", v, err)
	}
	return nil
}

// Handler is a webhook endpoint. It reads a request's body, verifies that the sender has sent it, and runs handle once
// for each event, as [idempotency.Do] does: all that handle writes through tx, or with tx.Statement.Context, is
// committed together or not at all. Then it answers 200, or what handle has given to [idempotency.Respond]. Every
// duplicate gets the same answer, with the header Idempotent-Replayed: true.
//
// If handle returns an error, nothing is stored, and the sender is answered by [Error], so that it delivers again. What
// the database has caused, such as a deadlock or a lost connection, Handler mends by itself: it runs handle again, for
// up to 8 seconds and while the sender waits. Some senders, such as GitHub, never deliver again. A request that the
// sender did not send, or that is no event, opens no transaction.
//
// Each event that failed or was refused leaves a line in db's logger, with its source, id, status and reason.
//
// A sender that stops waiting does not stop handle: its next delivery gets the answer. So give what handle may wait for
// a limit of its own.
//
// opts are for the call of Do. An event whose payload differs only in Sender.Ignore is a duplicate, unless opts or
// Config.Sources have a digest for the source.
//
// Handler panics if it could never work: with an incomplete sender, no handle, or a db without the plugin; or if keys
// are deleted while the sender still delivers again by itself. It warns if they are deleted while somebody can ask the
// sender for another delivery.
func Handler(db *gorm.DB, sender Sender, handle func(tx *gorm.DB, event Event) error, opts ...idempotency.Option) http.Handler {
	if handle == nil {
		panic("webhook: Handler needs a function that handles the events")
	}
	if sender.Commit != nil {
		panic("webhook: Sender.Commit applies only to EventID: with Handler, return an error to roll back")
	}
	e := newEndpoint(db, sender)
	options := sender.options(e.config, opts)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		event, reply, err := sender.read(w, r)
		if reply != nil {
			e.writeReply(w, r, reply)
			return
		}
		var result *idempotency.Result
		if err == nil {
			event.ProviderID = sender.providerIDOf(event)
			result, err = e.watch(r, event, sender.delivery(event, options).withRetry(r.Context(), db), func(tx *gorm.DB) error {
				if err := handle(tx, event); err != nil {
					return fmt.Errorf("%w: %w", errHandler, err)
				}
				return nil
			})
		}
		switch {
		case errors.Is(err, Skip):
			e.respond(w, http.StatusOK, nil, nil)
		case err != nil:
			e.fail(w, r, event, err)
		default:
			e.respondWithResult(w, result)
		}
	})
}

// Skip is returned by a handler for an event that is not for it, such as one of another version of the sender's API.
// The sender is answered 200, and nothing is stored: another delivery of the event may still take effect.
var Skip = idempotency.ErrSkip //nolint:errname,revive // as fs.SkipDir

// ErrBody: the request's body is not what was announced, or is no JSON where JSON is expected.
var ErrBody = errors.New("webhook: the body is incomplete, or is no JSON")

// ErrSignature: the request was not sent by the sender, or too long ago.
var ErrSignature = errors.New("webhook: the signature is missing, wrong or too old")
