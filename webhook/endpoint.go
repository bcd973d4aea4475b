package webhook

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// endpoint is where requests arrive. It tells clients, operators and metrics what did not take effect.
type endpoint struct {
	db             *gorm.DB
	config         idempotency.Config
	inFlightStatus int // the status while another delivery of the event is being worked on

	emptySuccess *Reply // see Sender
}

// newEndpoint is where a sender delivers. It panics if that could never work.
func newEndpoint(db *gorm.DB, s Sender) endpoint {
	config, err := idempotency.ConfigOf(db)
	if err != nil {
		panic(fmt.Errorf("webhook: %w", err))
	}
	warning, err := s.check(config)
	if err != nil {
		panic(err)
	}
	if warning != "" {
		db.Logger.Warn(context.Background(), "%s", warning)
	}
	return endpoint{db: db, config: config, inFlightStatus: http.StatusServiceUnavailable, emptySuccess: s.emptySuccess}
}

// maxResponseBytes applies if Config.MaxResponseBytes sets no limit.
const maxResponseBytes = 256 << 20

// responseLimit is the size of an answer that can be stored.
func (e endpoint) responseLimit() int {
	if e.config.MaxResponseBytes < 0 {
		return maxResponseBytes
	}
	return e.config.MaxResponseBytes
}

// writeReply answers what is no event.
func (e endpoint) writeReply(w http.ResponseWriter, r *http.Request, reply *Reply) {
	if reply.Warning != "" {
		e.db.Logger.Warn(r.Context(), "webhook: %s %s: %s", r.Method, r.URL.EscapedPath(), reply.Warning)
	}
	writeResponse(w, cmp.Or(reply.Status, http.StatusOK), reply.Header, reply.Body)
}

// respondWithResult writes the result of a delivery.
func (e endpoint) respondWithResult(w http.ResponseWriter, result *idempotency.Result) {
	if result.Replayed {
		w.Header().Set("Idempotent-Replayed", "true")
	}
	e.respond(w, result.Status, result.Header, result.Body)
}

// respond writes the response to an event. An empty success gets the content that the provider expects. That content
// is not stored, so it applies to every existing key.
func (e endpoint) respond(w http.ResponseWriter, status int, header http.Header, body []byte) {
	expectsContent := e.emptySuccess != nil && status >= http.StatusOK && status < http.StatusNoContent
	hasContent := len(body) > 0 || header.Get("Content-Type") != "" || w.Header().Get("Content-Type") != ""
	if !expectsContent || hasContent {
		writeResponse(w, status, header, body)
		return
	}
	completed := http.Header{}
	maps.Copy(completed, header)
	maps.Copy(completed, e.emptySuccess.Header.Clone())
	completed.Del("Content-Length")
	writeResponse(w, status, completed, e.emptySuccess.Body)
}

// errAbandoned: the server closes the connection then.
var errHandlerAborted = errors.New("the handler has panicked, or ended its goroutine")

// watch makes a delivery, and leaves a line in the log if the handler does not come back.
func (e endpoint) watch(r *http.Request, event Event, do run, handle func(tx *gorm.DB) error) (*idempotency.Result, error) {
	returned := false
	defer func() {
		if !returned {
			e.logFailure(r, event, 0, errHandlerAborted)
		}
	}()
	result, err := do(handle)
	returned = true
	return result, err
}

// fail answers a request that had no effect.
func (e endpoint) fail(w http.ResponseWriter, r *http.Request, event Event, err error) {
	e.logFailure(r, event, writeProblem(w, err, e.inFlightStatus), err)
	if isRejection(err) {
		e.observe(r.Context(), idempotency.Observation{Kind: idempotency.Refused, Source: event.Source, EventID: event.ID, Err: err})
	}
}

// logFailure leaves a line for an event that had no effect, by which an operator finds it. It has no payload. Status 0 is no
// answer.
func (e endpoint) logFailure(r *http.Request, event Event, status int, err error) {
	gone := r.Context().Err() != nil && errors.Is(err, context.Canceled)
	line := fmt.Sprintf("webhook: %s %s: ", r.Method, r.URL.EscapedPath())
	if event.ID != "" {
		line += fmt.Sprintf("event %.255q of ", event.ID)
	}
	line += fmt.Sprintf("source %q was answered %d: %v", event.Source, status, err)
	if errors.Is(err, idempotency.ErrReentrant) {
		line += ": the event is protected twice, by two of Handler, EventID and Do, or the handler calls itself"
	}
	switch {
	case errors.Is(err, idempotency.ErrInFlight):
		e.db.Logger.Info(r.Context(), "%s", line)
	case gone && e.inFlightStatus == http.StatusConflict: // the client of an API knows that it went away
	case status/100 == 4:
		e.db.Logger.Warn(r.Context(), "%s", line)
	default:
		e.db.Logger.Error(r.Context(), "%s", line)
	}
}

// observe tells Config.Observe what [idempotency.Do] never heard of. A panic there changes nothing, as in Do.
func (e endpoint) observe(ctx context.Context, observation idempotency.Observation) {
	if e.config.Observe == nil {
		return
	}
	defer func() {
		if panicked := recover(); panicked != nil {
			e.db.Logger.Error(ctx, "webhook: Config.Observe panicked with a %T", panicked)
		}
	}()
	e.config.Observe(ctx, observation)
}
