package webhook

import (
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"os"

	"github.com/gorm-idempotency/idempotency"
)

// Error answers a request that had no effect with problem details (RFC 9457), for handlers that call [idempotency.Do]
// by themselves. What another delivery can mend is a 5xx, because several senders drop an event at any 4xx:
//
//   - 503 with Retry-After while another delivery of the event is in flight; 409 for a request with the header
//     Idempotency-Key
//   - 503 for a body that comes too slowly, by http.Server.ReadTimeout
//   - 422 for an id that came before with another payload
//   - 400 for an id that is missing or cannot be a key, and for a malformed body
//   - 401 for a wrong signature, 413 for a body that is too large
//   - 200 without a body for [Skip]
//   - 500 for everything else, without a detail: the error may hold what the client must not see
//
// It logs nothing.
func Error(w http.ResponseWriter, r *http.Request, err error) {
	if errors.Is(err, Skip) {
		w.WriteHeader(http.StatusOK)
		return
	}
	inFlight := http.StatusServiceUnavailable
	if r.Header.Get(keyHeader) != "" {
		inFlight = http.StatusConflict
	}
	writeProblem(w, err, inFlight)
}

// problems are the errors that a client is told of, the first one that fits.
var problems = []struct {
	err    error
	status int
	detail string
}{
	{idempotency.ErrInFlight, 0, "The first delivery or request with this id is still being worked on."},
	{ErrBody, http.StatusBadRequest, "The body is incomplete, or is no JSON: a webhook needs the content type application/json."},
	{idempotency.ErrResponseTooLarge, http.StatusInternalServerError, "The answer is too large: see Config.MaxResponseBytes."},
	{errResponseBypassed, http.StatusInternalServerError, "The handler's answer did not come through the middleware, so all is undone: see the log."},
	{errHandler, http.StatusInternalServerError, ""}, // what follows is about the request, and not about what its handler has tried
	{idempotency.ErrDigestMismatch, http.StatusUnprocessableEntity, "This id came before with another payload, or for another request."},
	{idempotency.ErrInvalidKey, http.StatusBadRequest, "The event ID or the Idempotency-Key header is missing or malformed."},
	{ErrSignature, http.StatusUnauthorized, "The signature is missing, wrong or too old: compare the secrets on both sides."},
	{errNoOwner, http.StatusUnauthorized, "The request is not authenticated: it has no owner."},
	{errBodyConsumed, http.StatusInternalServerError, "Other code has read the request's body before, and has to put it back."},
	{errBodyTimeout, http.StatusServiceUnavailable, "The body did not arrive in time."},
	{errBodyTooLarge, http.StatusRequestEntityTooLarge, "The body is too large: see Sender.MaxBody and webhook.MaxBody."},
}

var (
	errHandler      = errors.New("webhook: the handler failed")
	errNoOwner      = errors.New("webhook: the request has no owner")
	errBodyConsumed = errors.New("webhook: other code has read the request's body before, and has to put it back: r.Body = io.NopCloser(bytes.NewReader(body))")
	errBodyTimeout  = errors.New("webhook: the body did not arrive in time")
	errBodyTooLarge = errors.New("webhook: the body is too large")
)

func writeProblem(w http.ResponseWriter, err error, inFlight int) (status int) {
	status = http.StatusInternalServerError
	detail := ""
	for _, known := range problems {
		if errors.Is(err, known.err) {
			status, detail = known.status, known.detail
			break
		}
	}
	if status == 0 {
		status = inFlight
		w.Header().Set("Retry-After", "1")
	}
	w.Header().Set("Content-Type", "application/problem+json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(struct {
		Title  string `json:"title"`
		Status int    `json:"status"`
		Detail string `json:"detail,omitempty"`
	}{http.StatusText(status), status, detail})
	return status
}

// isRejection reports whether a request was refused before any database work.
func isRejection(err error) bool {
	if errors.Is(err, errHandler) {
		return false
	}
	for _, early := range []error{ErrBody, idempotency.ErrInvalidKey, ErrSignature, errNoOwner, errBodyConsumed, errBodyTimeout, errBodyTooLarge} {
		if errors.Is(err, early) {
			return true
		}
	}
	return false
}

// readBody reads a body once, and no more than limit.
func readBody(w http.ResponseWriter, r *http.Request, limit int64) ([]byte, error) {
	if limit == 0 {
		limit = 1 << 20
	}
	if r.Body == nil { // of some adapters, and of http.NewRequest in tests
		return nil, nil
	}
	body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, limit))
	short := int64(len(body)) < r.ContentLength &&
		(len(body) == 0 || r.Header.Get("Content-Encoding") == "" && r.Header.Get("Content-Length") != "") // else somebody has decompressed it
	parsed := len(body) == 0 && (len(r.PostForm) > 0 || r.MultipartForm != nil)
	var tooLarge *http.MaxBytesError
	switch {
	case errors.As(err, &tooLarge):
		return nil, errBodyTooLarge
	case errors.Is(err, os.ErrDeadlineExceeded):
		return nil, errBodyTimeout
	case errors.Is(err, http.ErrBodyReadAfterClose) || err == nil && (short || parsed):
		return nil, errBodyConsumed
	case err != nil:
		return nil, ErrBody
	}
	return body, nil
}
