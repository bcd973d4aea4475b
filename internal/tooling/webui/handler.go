// Package webui implements the web UI of package tickets and of the "idempotency serve" command.
//
// It may import the root package, doctor, inspection, sanitize and package store, but no implementation of a store.
package webui

import (
	"bytes"
	"context"
	"crypto/sha256"
	_ "embed" // For the template and the style sheet.
	"encoding/base64"
	"errors"
	"html/template"
	"net/http"
	"time"

	"github.com/dustin/go-humanize"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
)

//go:embed page.html
var pageHTML string

//go:embed page.css
var pageCSS string

var pageTemplate = template.Must(template.New("").Funcs(template.FuncMap{
	"clock":  func(at time.Time) string { return at.UTC().Format("2006-01-02 15:04:05 MST") },
	"iso":    func(at time.Time) string { return at.UTC().Format(time.RFC3339) },
	"ago":    humanize.Time,
	"comma":  humanize.Comma,
	"plural": plural,
	"reason": describeReason,
	"line":   sanitize.Line,
}).Parse(pageHTML))

// plural formats a count with a regular noun, such as "1 event" or "1,200 events".
func plural(count int64, noun string) string {
	if count != 1 {
		noun += "s"
	}
	return humanize.Comma(count) + " " + noun
}

// contentSecurityPolicy prevents the page from loading resources and running scripts.
var contentSecurityPolicy = func() string {
	sum := sha256.Sum256([]byte(pageCSS))
	return "default-src 'none'; style-src 'sha256-" + base64.StdEncoding.EncodeToString(sum[:]) +
		"'; img-src data:; form-action 'self'; base-uri 'none'; frame-ancestors 'self'"
}()

// InspectFunc checks the health of the table, as [doctor.Inspect] does.
type InspectFunc func(ctx context.Context, db *gorm.DB) (*doctor.Report, error)

type handler struct {
	db      *gorm.DB
	inspect InspectFunc
}

// New returns the web UI for db, which must have the plugin registered.
func New(db *gorm.DB, inspect InspectFunc) http.Handler {
	return handler{db: db, inspect: inspect}
}

func (h handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.Method != http.MethodGet && r.Method != http.MethodHead {
		w.Header().Set("Allow", "GET, HEAD")
		http.Error(w, "The web UI is read-only. Use GET or HEAD.", http.StatusMethodNotAllowed)
		return
	}

	ctx := r.Context()
	p := &page{
		db:      h.db.WithContext(ctx),
		inspect: h.inspect,
		Styles:  template.CSS(pageCSS), //nolint:gosec // The style sheet is embedded.
		Now:     time.Now(),
	}
	if err := p.load(ctx, r.URL.Query()); err != nil {
		h.db.Logger.Error(ctx, "idempotency web UI: %v", err)
		p.Problem = describeError(err)
		h.render(ctx, w, http.StatusInternalServerError, p)
		return
	}
	h.render(ctx, w, http.StatusOK, p)
}

const migrateAdvice = "Apply the migrations, for example with idempotency migrate up."

// describeError returns a message for the user. It omits the text of the error, which is only logged.
func describeError(err error) string {
	// A page reads the key table first, so an error about the failures table is not caused by a missing key table.
	inFailuresTable := errors.Is(err, store.ErrFailuresInaccessible)
	isSchemaError := errors.Is(err, idempotency.ErrSchema)
	switch {
	case inFailuresTable && isSchemaError:
		return "Failed deliveries are not recorded, because the failures table is missing or unusable. " + migrateAdvice
	case inFailuresTable:
		return "The failures table cannot be read. Grant the database user SELECT on it."
	case isSchemaError:
		return "The idempotency key table is missing or has an incompatible schema. " + migrateAdvice
	}
	return "A database query failed. See the server log for details."
}

func (h handler) render(ctx context.Context, w http.ResponseWriter, status int, p *page) {
	var body bytes.Buffer
	if err := pageTemplate.Execute(&body, p); err != nil {
		h.db.Logger.Error(ctx, "idempotency web UI: render the page: %v", err)
		http.Error(w, http.StatusText(http.StatusInternalServerError), http.StatusInternalServerError)
		return
	}
	header := w.Header()
	header.Set("Content-Type", "text/html; charset=utf-8")
	header.Set("Content-Security-Policy", contentSecurityPolicy)
	header.Set("X-Content-Type-Options", "nosniff")
	header.Set("Referrer-Policy", "same-origin") // The URLs contain event IDs.
	header.Set("Cache-Control", "no-store")
	w.WriteHeader(status)
	_, _ = w.Write(body.Bytes())
}
