// Package webui implements the web UI of package tickets and of the "idempotency serve" command.
//
// It may import the root package, triage, sanitize, logline and package store, but no implementation of a store.
package webui

import (
	"context"
	"errors"
	"html/template"
	"net/http"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/logline"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Config specifies what the web UI may show and do.
type Config struct {
	// Database names the database on every page, unless it is empty. It must not contain credentials.
	Database string

	// Actions allows retrying, cancelling, settling and discarding.
	Actions Feature

	// Payloads shows the URL, the headers and the body of a message.
	Payloads Feature

	// Errors shows the error of a message, which may quote its payload. Groups and the error filter depend on it too,
	// because they would confirm a guess of the text.
	Errors Feature
}

// Feature is a part of the web UI that is off by default.
type Feature struct {
	Enabled bool

	// Setting is the flag or field that enables it. Pages name it if the feature is off.
	Setting string
}

type handler struct {
	db          *gorm.DB
	config      Config
	submissions *submissions
}

// New returns the web UI for db, which must have the plugin registered.
func New(db *gorm.DB, config Config) http.Handler {
	return handler{db: db, config: config, submissions: new(submissions)}
}

func (h handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	switch {
	case r.Method == http.MethodGet || r.Method == http.MethodHead:
		h.servePage(w, r)
	case !h.config.Actions.Enabled:
		w.Header().Set("Allow", "GET, HEAD")
		http.Error(w, "The web UI is read-only. Use GET or HEAD.", http.StatusMethodNotAllowed)
	case r.Method != http.MethodPost:
		w.Header().Set("Allow", "GET, HEAD, POST")
		http.Error(w, "Use GET, HEAD or POST.", http.StatusMethodNotAllowed)
	case http.NewCrossOriginProtection().Check(r) != nil:
		h.denyAction(w, r)
	default:
		h.serveAction(w, r)
	}
}

// denyAction rejects a cross-origin request. Browsers omit Sec-Fetch-Site over plain HTTP, and only then is Origin
// compared with Host, which a proxy may have changed.
func (h handler) denyAction(w http.ResponseWriter, r *http.Request) {
	cause := "The browser sent the request from another site."
	if r.Header.Get("Sec-Fetch-Site") == "" {
		cause = "The Origin header does not match the Host header, probably because a reverse proxy has changed Host. " +
			"Use HTTPS. If the UI is mounted in an application, the proxy can instead preserve Host with its port " +
			"(nginx: proxy_set_header Host $http_host)."
	}
	ctx := r.Context()
	logline.Warnf(ctx, h.db.Logger, "idempotency web UI: denied an action, origin=%.200q host=%.200q remote=%q: %s",
		r.Header.Get("Origin"), r.Host, r.RemoteAddr, cause)
	h.renderError(ctx, w, h.newPage(ctx), "Action denied", &requestError{status: http.StatusForbidden, message: cause})
}

func (h handler) servePage(w http.ResponseWriter, r *http.Request) {
	ctx := r.Context()
	p := h.newPage(ctx)
	if err := p.load(ctx, r.URL); err != nil {
		h.renderError(ctx, w, p, "Cannot load events", err)
		return
	}
	h.render(ctx, w, http.StatusOK, p)
}

func (h handler) newPage(ctx context.Context) *page {
	return &page{
		db:     h.db.WithContext(ctx),
		Config: h.config,
		Styles: template.CSS(pageCSS), //nolint:gosec // The style sheet is embedded.
		Now:    time.Now(),
	}
}

// problem explains why a request has failed.
type problem struct {
	Title   string
	Message string
}

// requestError is a mistake in a request. Unlike other errors, it is shown to the user and not logged.
type requestError struct {
	status  int
	message string
}

func (e *requestError) Error() string { return e.message }

func badRequest(message string) error {
	return &requestError{status: http.StatusBadRequest, message: message}
}

// featureOff returns the error for a request that needs a feature. The message is followed by the setting's name.
func featureOff(message string, feature Feature) error {
	return &requestError{status: http.StatusForbidden, message: message + " " + feature.Setting + "."}
}

func (h handler) renderError(ctx context.Context, w http.ResponseWriter, p *page, title string, err error) {
	if mistake, ok := errors.AsType[*requestError](err); ok {
		p.Problem = &problem{Title: title, Message: mistake.message}
		h.render(ctx, w, mistake.status, p)
		return
	}
	logline.Errorf(ctx, h.db.Logger, "idempotency web UI: %v", err)
	p.Problem = &problem{Title: title, Message: describeError(err)}
	h.render(ctx, w, http.StatusInternalServerError, p)
}

const (
	migrateAdvice = "Apply the migrations, for example with goose or idempotency migrate up."
	policyAdvice  = "Row-level security hides its rows. Create a policy on it for the database user."
)

var errInboxUnreadable = errors.New("the inbox table cannot be read")

// describeError returns a message for the user. It omits the text of the error, which is only logged.
func describeError(err error) string {
	// A page reads the key table first, so an error about the failures table is not caused by a missing key table.
	inFailuresTable := errors.Is(err, store.ErrFailuresInaccessible)
	isSchemaError := errors.Is(err, idempotency.ErrSchema)
	var timeout *store.SearchTimeoutError
	switch {
	case errors.As(err, &timeout):
		return timeout.Advice()
	case errors.Is(err, errInboxUnreadable):
		return "The inbox table cannot be read. " + inboxAdvice(err)
	case inFailuresTable && isSchemaError:
		return "Failed deliveries are not recorded, because the failures table is missing or unusable. " + migrateAdvice
	case inFailuresTable && lacksPolicy(err):
		return "The failures table cannot be read. " + policyAdvice
	case inFailuresTable:
		return "The failures table cannot be read. Grant the database user SELECT on it."
	case isSchemaError:
		return "The idempotency key table is missing or has an incompatible schema. " + migrateAdvice
	}
	return "A database query failed. See the server log for details."
}

// inboxAdvice returns the fix for an inbox table that cannot be read.
func inboxAdvice(cause error) string {
	if lacksPolicy(cause) {
		return policyAdvice
	}
	return "Grant the database user SELECT on it, and apply its migrations, as with idempotency migrate up --inbox."
}

func lacksPolicy(err error) bool { return errors.As(err, new(*store.HiddenRowsError)) }
