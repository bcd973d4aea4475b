// Package tickets provides a read-only web UI for looking up events, for example to resolve a support ticket. Mount it
// in your admin area:
//
//	mux.Handle("GET /admin/events", requireAdmin(tickets.Handler(db)))
//
// The UI finds an event by its full or partial ID. It shows when the event was received, its stored response or last
// error, and which transaction is processing it. The overview has a chart of events per hour, the unresolved failures
// and the findings of [doctor.Inspect]. Times are in UTC.
//
// The package imports doctor and GORM, but no database driver.
package tickets

import (
	"net/http"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/tooling/webui"
)

// Handler returns the web UI for db, which must have the plugin registered. It needs only one route, at any path.
//
// The handler has no authentication, and it shows event IDs and stored responses, so wrap it in your own authentication
// middleware. It accepts only GET and HEAD, and never writes to the database. Its pages use no JavaScript and load no
// other resources. Errors are logged to db's logger.
func Handler(db *gorm.DB) http.Handler { return webui.New(db, doctor.Inspect) }
