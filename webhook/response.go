package webhook

import (
	"cmp"
	"maps"
	"net/http"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency"
)

// WriteResult writes the status, headers and body of a successful call's result. For a duplicate, it adds the header
// Idempotent-Replayed: true. Use it in HTTP handlers that call Idempotent or [idempotency.Do] directly:
//
//	if err != nil {
//		webhook.Error(w, r, err)
//		return
//	}
//	webhook.WriteResult(w, result)
//
// If the call was made inside your own transaction, commit that first.
func WriteResult(w http.ResponseWriter, result *idempotency.Result) {
	if result.Replayed {
		w.Header().Set("Idempotent-Replayed", "true")
	}
	writeResponse(w, result.Status, result.Header, result.Body)
}

// respond writes the response to an event. An empty success gets the sender's acknowledgement. That is not stored, so it
// applies to every existing key.
func (e endpoint) respond(w http.ResponseWriter, result idempotency.Result) {
	expectsContent := e.acknowledgement.Body != "" && result.Status >= http.StatusOK && result.Status < http.StatusNoContent
	contentType := http.Header(result.Header).Get("Content-Type")
	hasOwnType := contentType != "" && contentType != w.Header().Get("Content-Type") // Outer middleware may set a default.
	hasContent := len(result.Body) > 0 || hasOwnType
	if expectsContent && !hasContent {
		completed := http.Header{}
		maps.Copy(completed, result.Header)
		completed.Set("Content-Type", cmp.Or(e.acknowledgement.ContentType, "text/plain; charset=utf-8"))
		completed.Del("Content-Length")
		result.Header = completed
		result.Body = []byte(e.acknowledgement.Body)
	}
	WriteResult(w, &result)
}

// writeResponse writes a response to w. header includes the trailers.
func writeResponse(w http.ResponseWriter, status int, header http.Header, body []byte) {
	trailers := declaredTrailers(header)
	for name, values := range header {
		if !slices.Contains(trailers, name) {
			w.Header()[strings.TrimPrefix(name, shadowedPrefix)] = values
		}
	}
	w.WriteHeader(status)
	if len(body) > 0 { // Until the first Write, gin middleware can still respond with the handler's error.
		_, _ = w.Write(body) //nolint:gosec,nolintlint // The handler's own response and Content-Type. gosec flags it intermittently.
	}
	for _, name := range trailers {
		w.Header()[name] = header[name]
	}
}
