// Package tickets is a page for the people who answer tickets. It finds an event by a part of its id, and shows when it
// came, what it was answered or why it failed, and who holds it now. Beside that it has the events of each hour, and
// what [doctor.Inspect] finds. It needs PostgreSQL.
//
//	mux.Handle("GET /admin/events", requireAdmin(tickets.Handler(db)))
package tickets

import (
	"net/http"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/tooling/webui"
)

// Handler serves the page on one path, whatever that is. db is a handle with the plugin, whose table the page is about.
//
// It shows ids and answers to whoever asks, so put it behind the login of your own admin area. It changes nothing, in
// transactions that are read-only, and answers GET and HEAD alone. The page runs no script and loads nothing.
func Handler(db *gorm.DB) http.Handler { return webui.New(db, doctor.Inspect) }
