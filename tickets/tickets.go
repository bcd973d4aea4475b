// Package tickets provides a web UI for looking up events, and for recovering the ones that have failed. It has no
// authentication, so mount it in your admin area:
//
//	mux.Handle("GET /admin/events", requireAdmin(tickets.Handler(gormDB)))
//
// The UI finds an event by its full or partial ID, or by its exact ordering key, and shows its stored response or last
// error. The overview has the unprocessed events of each source, and the findings of package doctor. Times are in UTC.
//
// [Handler] is read-only. [NewHandler] can also show payloads, and act on events. The command "idempotency serve" runs the
// same UI without your application.
//
// # Recovering events
//
// With [Options.AllowActions], you can act on one event, on a group with the same error, or on everything that matches a filter:
//
//   - Failures are the events that failed outside the inbox. They have no payload, so they cannot be retried here.
//   - Dead letters can be retried, or discarded together with their payloads.
//   - Pending messages can be retried, or cancelled, which makes them dead letters.
//
// Dismissing a failure and discarding a dead letter store no key, so a later delivery still runs the handler. To prevent that, settle
// the event on its page, which calls idempotency.Settle.
//
// An action shows a count to confirm, and excludes later events, so it is safe to repeat one that was interrupted. A retry
// skips the messages whose keys may have expired, unless you select Force. "Retry last" moves a failed message behind the
// others of its ordering key. [Troubleshooting] has the procedures.
//
// A total that ends in "+" is a lower bound. The UI shows only the first 64 KiB of a response or a payload.
//
// The package imports GORM, but no database driver.
//
// [Troubleshooting]: https://github.com/gorm-idempotency/idempotency/blob/main/docs/troubleshooting.md
package tickets

import (
	"net/http"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/operator/webui"
)

// Handler returns the read-only web UI for db, which must have the plugin registered. It needs only one route, at any path.
// It accepts only GET and HEAD, and logs its errors to db's logger.
//
// It has no authentication, and it shows event IDs, stored responses and the stored reasons of failures, so wrap it in your
// own authentication middleware. It shows neither the payloads nor the errors of inbox messages. Its pages use no
// JavaScript and load no other resources.
func Handler(db *gorm.DB) http.Handler { return NewHandler(db, Options{}) }

// Options enables the parts of the web UI that [Handler] omits. Each applies to everyone who can reach the handler.
type Options struct {
	// AllowActions lets users retry, cancel and discard messages, dismiss failures and settle events, after a confirmation.
	// Defaults to false.
	//
	// Each action is logged to db's logger as a warning, with its selection, its counts and the remote address. To record
	// who acted, log POST requests in your authentication middleware.
	AllowActions bool

	// ShowErrors shows the errors of pending messages and dead letters, which may quote a part of their payloads. Defaults
	// to false.
	//
	// Failures outside the inbox always show their stored reason, which is the error's text if you set
	// idempotency.Config.StoreErrorText.
	ShowErrors bool

	// ShowPayloads shows the URL, the headers and the body of pending messages and dead letters, and implies ShowErrors.
	// Defaults to false.
	ShowPayloads bool
}

// NewHandler is [Handler] with options. With AllowActions, its route must also accept POST:
//
//	ui := tickets.NewHandler(gormDB, tickets.Options{AllowActions: true, ShowPayloads: true})
//	mux.Handle("/admin/events", requireAdmin(ui))
//
// [http.CrossOriginProtection] guards the actions, so exempt the route from middleware that requires a CSRF token. Without
// HTTPS, a reverse proxy must preserve the Host header, with its port. An action continues if its request times out, and
// the log has its result.
func NewHandler(db *gorm.DB, options Options) http.Handler {
	return webui.New(db, webui.Config{
		Actions:  webui.Feature{Enabled: options.AllowActions, Setting: "tickets.Options.AllowActions"},
		Errors:   webui.Feature{Enabled: options.ShowErrors || options.ShowPayloads, Setting: "tickets.Options.ShowErrors"},
		Payloads: webui.Feature{Enabled: options.ShowPayloads, Setting: "tickets.Options.ShowPayloads"},
	})
}
