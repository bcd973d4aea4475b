package webui

import (
	"bytes"
	"context"
	"crypto/sha256"
	"embed"
	"encoding/base64"
	"html/template"
	"net/http"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/gorm-idempotency/idempotency/internal/logline"
	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
)

//go:embed templates/*.html
var templates embed.FS

//go:embed templates/page.css
var pageCSS string

var pageTemplate = template.Must(template.New("page.html").Funcs(template.FuncMap{
	"clock":   func(at time.Time) string { return at.UTC().Format("2006-01-02 15:04:05 MST") },
	"iso":     func(at time.Time) string { return at.UTC().Format(time.RFC3339) },
	"ago":     humanize.Time,
	"age":     func(age time.Duration) string { return humanize.Time(time.Now().Add(-age)) },
	"comma":   humanize.Comma,
	"plural":  plural,
	"reason":  triage.DescribeReason,
	"name":    sanitize.Name,
	"line":    sanitize.Line,
	"text":    sanitize.Text,
	"excerpt": func(text string) string { return sanitize.Excerpt(text, maxExcerpt) },

	"searchURL":      searchURL,
	"orderingKeyURL": orderingKeyURL,
	"maxScanned":     func() int64 { return triage.MaxScanned },
}).ParseFS(templates, "templates/*.html"))

// maxExcerpt is the number of characters of an error in a list.
const maxExcerpt = 300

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

func (h handler) render(ctx context.Context, w http.ResponseWriter, status int, p *page) {
	var body bytes.Buffer
	if err := pageTemplate.Execute(&body, p); err != nil {
		logline.Errorf(ctx, h.db.Logger, "idempotency web UI: render the page: %v", err)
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
