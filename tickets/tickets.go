// Package tickets provides a web UI for looking up events, for example to resolve a support ticket, and for recovering
// the events that have failed. Mount it in your admin area:
//
//	mux.Handle("GET /admin/events", requireAdmin(tickets.Handler(gormDB)))
//
// The UI finds an event by its full or partial ID. It shows when the event was received, its stored response or last
// error, and which transaction is processing it. The overview has charts of processed and failed events per hour, the
// failures, pending messages and dead letters of each source, and the findings of package doctor. Times are in UTC.
//
// A search lists the events with exactly its ID first, and then those whose ID contains it. An ID with extra spaces or
// invisible characters is shown in quotes, such as "ord 1 " or "ord\u00a01". You can search for it in that form.
//
// [Handler] is read-only. [NewHandler] can also show payloads, and retry, cancel or discard events. The command
// "idempotency serve" runs the same UI without your application. The package imports GORM, but no database driver.
//
// # Recovering events
//
// Unprocessed events are in three lists, which you can filter by source, time, ID and error. With
// [Options.AllowActions], you can act on one event, on a group with the same error, or on everything that matches:
//
//   - Failures are the events that failed outside the inbox. They have no payload, so they can only be dismissed.
//   - Dead letters are the messages that the inbox has stopped retrying. They can be retried or discarded.
//   - Pending messages include those that wait for another attempt. They can be retried or cancelled.
//
// A cancelled message is a dead letter that lists mark as cancelled, even if errors are hidden. Filter the dead
// letters by state to act only on the cancelled ones, or only on the failed ones. The result of a cancellation links to
// the messages that were cancelled while it ran, and that have its source, ID and ordering key.
//
// An action shows a count to confirm, and excludes later events, so it is safe to repeat one that was interrupted. It is
// rejected if more dead letters or failures match than were counted, and a cancellation stops at its count. A
// retry schedules 100 messages per second. It skips those whose keys may have expired, unless you select Force.
//
// # Ordering keys
//
// To find the unprocessed messages of an ordering key, search for the exact key, or follow its link in a list. A list whose
// messages have ordering keys can also be filtered by one, which limits its actions to that key. On the page of a failed
// message that holds others back, "Retry last" moves it behind them.
//
// # Middleware and proxies
//
// Actions are POST requests that [http.CrossOriginProtection] guards, so exempt the route from middleware that requires
// a CSRF token. Without HTTPS, a reverse proxy must preserve the Host header, with its port. An action continues if its
// request times out, and the log has its result.
//
// # Limits
//
// A total that ends in "+" is a lower bound. Groups and text filters read 10,000 events at a time, and the page reports
// where they stopped. The chart of processed events counts up to 10,000 per hour, or about 20,000 on Citus. On
// PostgreSQL, that limit applies only to a day with 500,000 events or more. The UI shows
// the first 64 KiB of a response or a payload, and only the size of a binary payload.
package tickets

import (
	"net/http"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/operator/webui"
)

// Handler returns the read-only web UI for db, which must have the plugin registered. It needs only one route, at any
// path.
//
// The handler has no authentication, and it shows event IDs, stored responses and the stored reasons of failures, so wrap
// it in your own authentication middleware. It accepts only GET and HEAD, and never writes to the database. It shows
// neither the payloads nor the errors of inbox messages. Its pages use no JavaScript and load no other resources. Errors
// are logged to db's logger.
func Handler(db *gorm.DB) http.Handler { return NewHandler(db, Options{}) }

// Options enables the parts of the web UI that [Handler] omits. Each applies to everyone who can reach the handler.
type Options struct {
	// AllowActions lets users retry, cancel and discard messages and dismiss failures, after a confirmation. Each action
	// is logged to db's logger as a warning when it starts and ends, with its selection, its counts and the remote
	// address, but no payload or error text. To record who acted, log POST requests in your authentication middleware.
	AllowActions bool

	// ShowErrors shows the errors of pending messages and dead letters, and groups and filters by them. An error may
	// quote a part of its payload. Failures outside the inbox always show their stored reason, which is the error's text
	// if you set idempotency.Config.StoreErrorText.
	ShowErrors bool

	// ShowPayloads shows the URL, the headers and the body of pending messages and dead letters. It implies ShowErrors.
	ShowPayloads bool
}

// NewHandler is [Handler] with options. With AllowActions, its route must also accept POST:
//
//	ui := tickets.NewHandler(gormDB, tickets.Options{AllowActions: true, ShowPayloads: true})
//	mux.Handle("/admin/events", requireAdmin(ui))
func NewHandler(db *gorm.DB, options Options) http.Handler {
	return webui.New(db, webui.Config{
		Actions:  webui.Feature{Enabled: options.AllowActions, Setting: "tickets.Options.AllowActions"},
		Errors:   webui.Feature{Enabled: options.ShowErrors || options.ShowPayloads, Setting: "tickets.Options.ShowErrors"},
		Payloads: webui.Feature{Enabled: options.ShowPayloads, Setting: "tickets.Options.ShowPayloads"},
	})
}
