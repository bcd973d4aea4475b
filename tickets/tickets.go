// Package tickets provides a web UI for looking up events, for example to resolve a support ticket, and for recovering
// the events that have failed. Mount it in your admin area:
//
//	mux.Handle("GET /admin/events", requireAdmin(tickets.Handler(gormDB)))
//
// The UI finds an event by its full or partial ID. It shows when the event was received, its stored response or last
// error, and which transaction is processing it. The overview has charts of processed and failed events per hour, the
// failures, pending messages and dead letters of each source, and the findings of package doctor. Times are in UTC.
//
// [Handler] is read-only. [NewHandler] can also show payloads, and retry, cancel or discard events.
//
// The package imports GORM, but no database driver.
package tickets

import (
	"net/http"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/tooling/webui"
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
	// AllowActions lets users retry, cancel and discard messages and dismiss failures, after a confirmation. Actions are POST
	// requests, which [http.CrossOriginProtection] guards. Each is logged to db's logger as a warning, with its selection,
	// its counts and the remote address.
	AllowActions bool

	// ShowErrors shows the errors of pending messages and dead letters, and groups and filters by them. An error may
	// quote a part of its payload.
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
