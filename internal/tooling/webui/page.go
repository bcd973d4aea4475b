// Package webui is the page of the package tickets, and of the command's serve.
package webui

import (
	"bytes"
	"context"
	"crypto/sha256"
	_ "embed" // the page
	"encoding/base64"
	"encoding/json"
	"errors"
	"html/template"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/dustin/go-humanize"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
)

const (
	listed    = 50       // events on a page
	shownBody = 64 << 10 // bytes of an answer
)

//go:embed page.html
var pageText string

//go:embed page.css
var styles string

var layout = template.Must(template.New("").Funcs(template.FuncMap{
	"clock": func(at time.Time) string { return at.UTC().Format("2006-01-02 15:04:05") },
	"iso":   func(at time.Time) string { return at.UTC().Format(time.RFC3339) },
	"ago":   humanize.Time,
	"comma": humanize.Comma,
	"bytes": func(n int64) string { return humanize.Bytes(uint64(max(n, 0))) },
	"line":  sanitize.Line,
	"text":  http.StatusText,
}).Parse(pageText))

// policy lets the page load nothing, and run no script.
var policy = func() string {
	sum := sha256.Sum256([]byte(styles))
	return "default-src 'none'; style-src 'sha256-" + base64.StdEncoding.EncodeToString(sum[:]) + "'; img-src data:; form-action 'self'; base-uri 'none'; frame-ancestors 'self'"
}()

// Inspect says what is wrong with the table, as [doctor.Inspect] does.
type Inspect func(ctx context.Context, db *gorm.DB) (*doctor.Report, error)

// New serves the page of the table of db's plugin.
func New(db *gorm.DB, inspect Inspect) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodGet && r.Method != http.MethodHead {
			w.Header().Set("Allow", "GET, HEAD")
			http.Error(w, "This page only reads.", http.StatusMethodNotAllowed)
			return
		}
		if db.Name() != "postgres" {
			http.Error(w, "This page needs PostgreSQL.", http.StatusNotImplemented)
			return
		}
		v := view{ctx: r.Context(), db: db.WithContext(r.Context()), inspect: inspect, Styles: template.CSS(styles), Now: time.Now()} //nolint:gosec // of this package
		status := http.StatusOK
		if err := v.fill(r.URL.Query()); err != nil {
			status, v.Problem = http.StatusInternalServerError, "The database did not answer as it should. The log says why."
			if errors.Is(err, idempotency.ErrSchema) {
				v.Problem = "The table of keys is missing, or not as the library needs it. Run the migrations: idempotency migrate up."
			}
			db.Logger.Error(r.Context(), "tickets: %v", err)
		}
		var out bytes.Buffer
		if err := layout.Execute(&out, &v); err != nil {
			db.Logger.Error(r.Context(), "tickets: %v", err)
			http.Error(w, http.StatusText(http.StatusInternalServerError), http.StatusInternalServerError)
			return
		}
		header := w.Header()
		header.Set("Content-Type", "text/html; charset=utf-8")
		header.Set("Content-Security-Policy", policy)
		header.Set("X-Content-Type-Options", "nosniff")
		header.Set("Referrer-Policy", "same-origin") // ids are in the addresses
		header.Set("Cache-Control", "no-store")
		w.WriteHeader(status)
		_, _ = w.Write(out.Bytes())
	})
}

// view is what the page shows.
type view struct {
	ctx context.Context
	db  *gorm.DB

	inspect Inspect

	Styles  template.CSS
	Now     time.Time
	Table   string
	Problem string

	// The search.
	ID, Source string
	Failed     bool
	Sources    []string

	Events   []row
	Failures []row
	Back     time.Time // how far back the search went; zero: all
	Older    string    // the address of the next page

	Event    *event
	Chart    *chart
	Report   *doctor.Report
	Examined string // why there is no report
}

// row is an event in a list.
type row struct {
	At              time.Time
	Source, EventID string
	Says            string
	Times           int64
	Tone            string // of what it says
	Link            string
}

func (v *view) fill(query url.Values) error {
	config, err := idempotency.ConfigOf(v.db)
	if err != nil {
		return err
	}
	v.Table = config.Table
	table, err := store.ParseTable(config.Table)
	if err != nil {
		return err
	}
	asked := func(name string) string {
		return strings.TrimSpace(parameter(query, name))
	}
	v.ID, v.Source, v.Failed = asked("id"), asked("source"), query.Has("failed")
	before := parseCursor(query)
	firstPage := before.Time.IsZero()
	err = postgres.ReadOnly(v.ctx, v.db, func(q store.Querier) (err error) {
		if v.Sources, err = postgres.Sources(v.ctx, q, table); err != nil {
			return err
		}
		v.Sources = slices.Compact(slices.Sorted(slices.Values(slices.Concat(v.Sources, slices.Collect(maps.Keys(config.Sources))))))
		if query.Has("event") {
			return nil
		}
		return v.search(q, table, postgres.Search{Source: v.Source, ID: v.ID, Before: before, Limit: listed})
	})
	switch {
	case err != nil:
		return err
	case query.Has("event"):
		return v.look(table, v.Source, asked("event"))
	case v.ID != "" && len(v.Events)+len(v.Failures) == 1 && firstPage:
		for _, only := range slices.Concat(v.Events, v.Failures) {
			return v.look(table, only.Source, only.EventID)
		}
	case v.ID == "" && v.Source == "" && !v.Failed && firstPage:
		return v.overview(table)
	}
	return nil
}

// search finds events, those that failed first: it is them that people ask for.
func (v *view) search(q store.Querier, table store.Table, s postgres.Search) error {
	var keys []postgres.Listed
	var err error
	if !v.Failed {
		if keys, v.Back, err = postgres.List(v.ctx, q, table, s); err != nil {
			return err
		}
		for _, key := range keys {
			v.Events = append(v.Events, rowOf(key))
		}
		if len(keys) == s.Limit {
			v.Older = v.olderURL(v.Events[len(keys)-1].cursor())
		} else if !v.Back.IsZero() {
			v.Older = v.olderURL(postgres.Cursor{Time: v.Back})
		}
	}
	firstPage := s.Before.Time.IsZero()
	if v.ID != "" && len(keys) == 0 && firstPage {
		held, err := postgres.SourcesInFlight(v.ctx, q, table, v.ID, v.Sources)
		if err != nil {
			return err
		}
		for _, source := range held {
			if v.Source != "" && source != v.Source {
				continue
			}
			v.Events = append(v.Events, row{Source: source, EventID: v.ID, Says: "in flight", Tone: "held", Link: link(source, v.ID)})
		}
	}
	if !firstPage && !v.Failed {
		return nil
	}
	if !v.Failed && v.ID == "" {
		s.Limit = 5
	}
	failures, err := postgres.ListFailures(v.ctx, q, table, s)
	if (postgres.Dialect{}).IsTableInaccessible(err) && !v.Failed {
		return nil
	}
	for _, f := range failures {
		v.Failures = append(v.Failures, row{At: f.Last.Time(), Source: f.Source, EventID: f.EventID, Says: f.Reason, Tone: "why", Times: f.Times, Link: link(f.Source, f.EventID)})
	}
	if v.Failed && len(failures) == s.Limit {
		v.Older = v.olderURL(v.Failures[len(failures)-1].cursor())
	}
	return err
}

func link(source, id string) string {
	return "?" + url.Values{"source": {source}, "event": {id}}.Encode()
}

func rowOf(key postgres.Listed) row {
	r := row{At: key.Claimed.Time(), Source: key.Source, EventID: key.EventID, Link: link(key.Source, key.EventID)}
	r.Says, r.Tone = answered(key.Complete, key.Status)
	if key.Bytes > 0 && utf8.Valid(key.Begins[:min(len(key.Begins), 1)]) {
		r.Says += " " + strings.ToValidUTF8(string(key.Begins), "")
	}
	return r
}

// answered says a status in words, and whether it is one that somebody may ask about.
func answered(complete bool, status *int16) (says, tone string) {
	switch {
	case !complete:
		return "never answered", "bad"
	case status == nil:
		return "200", "good"
	case *status >= http.StatusBadRequest:
		return humanize.Comma(int64(*status)), "bad"
	}
	return humanize.Comma(int64(*status)), "good"
}

// event is one that was looked up.
type event struct {
	Source, ID string
	Key        *idempotency.IdempotencyKey // nil: it has not taken effect
	Answer     string
	Tone       string
	Header     http.Header
	Body       string
	Binary     bool
	More       int64 // bytes of the body that are not shown
	Holder     string
	Failure    *postgres.Failure
}

func (v *view) look(table store.Table, source, id string) error {
	e := event{Source: source, ID: id}
	v.Event, v.Events, v.Failures, v.Older = &e, nil, nil, ""
	key, err := idempotency.Lookup(v.ctx, v.db, source, id)
	switch {
	case errors.Is(err, idempotency.ErrInvalidKey): // nothing of the library has written it
	case err != nil && !errors.Is(err, idempotency.ErrKeyNotFound):
		return err
	case err == nil:
		e.Key = key
		e.Answer, e.Tone = answered(key.CompletedAt != nil, key.ResponseStatus)
		_ = json.Unmarshal(key.ResponseHeader, &e.Header) // a table that others have written to may have anything
		e.show(key.ResponseRaw)
	}
	return postgres.ReadOnly(v.ctx, v.db, func(q store.Querier) error {
		if e.Key == nil {
			if e.Holder, _, err = postgres.HolderOf(v.ctx, q, table, source, id); err != nil {
				return err
			}
		}
		failures, err := postgres.ListFailures(v.ctx, q, table, postgres.Search{Source: source, ID: id, Whole: true, Limit: 1})
		if (postgres.Dialect{}).IsTableInaccessible(err) {
			return nil
		}
		for _, f := range failures {
			e.Failure = &f
		}
		return err
	})
}

// show keeps of an answer what a page can show.
func (e *event) show(body []byte) {
	if e.Binary = !utf8.Valid(body); e.Binary {
		return
	}
	var indented bytes.Buffer
	if len(body) <= shownBody && json.Indent(&indented, body, "", "  ") == nil {
		body = indented.Bytes()
	}
	shown := body[:min(len(body), shownBody)]
	e.More = int64(len(body) - len(shown))
	e.Body = sanitize.Text(strings.ToValidUTF8(string(shown), ""))
}

// overview is what the first page has beside the newest events.
func (v *view) overview(table store.Table) error {
	err := postgres.ReadOnly(v.ctx, v.db, func(q store.Querier) error {
		hours, exact, err := postgres.ListHours(v.ctx, q, table)
		v.Chart = draw(hours, exact, v.Now)
		return err
	})
	if err != nil {
		return err
	}
	if v.Report, err = v.inspect(v.ctx, v.db); err != nil {
		v.Examined = "The table could not be examined: the log says why."
		v.db.Logger.Warn(v.ctx, "tickets: %v", err)
	}
	return nil
}
