// Package tickets is an event lookup page for support staff. It finds an event by a part of its ID, and shows when the
// event arrived, its response or why it failed, and which transaction is processing it. It also shows the number of
// events per hour, and the findings of [doctor.Inspect].
//
//	mux.Handle("GET /admin/events", requireAdmin(tickets.Handler(db)))
//
// It imports package doctor and GORM, and no database driver.
package tickets

import (
	"net/http"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/tooling/webui"
)

// Handler returns the page for the table of the plugin that is registered on db. It can be mounted at any single path.
//
// The page has no authentication of its own and shows event IDs and responses, so protect it with the login of your admin
// area. It never writes to the database, and accepts only GET and HEAD. It runs no scripts and loads no other resources.
func Handler(db *gorm.DB) http.Handler { return webui.New(db, doctor.Inspect) }
