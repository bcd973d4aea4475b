package webhook

import (
	"crypto/sha256"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"sync/atomic"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

const (
	// keyHeader is the request header that carries a client's idempotency key, unless KeyHeader names another.
	keyHeader = "Idempotency-Key"

	// apiSource is the source under which IdempotencyKey stores its keys.
	apiSource = "http"

	// maxNamespaceBytes leaves room for the client's key within maxIDBytes.
	maxNamespaceBytes = 512
)

// usualKeyHeaders are the names under which clients commonly send a key.
var usualKeyHeaders = []string{keyHeader, "X-" + keyHeader}

// Option configures [IdempotencyKey].
type Option func(*settings)

type settings struct {
	header   string
	optional bool
	maxBody  int64

	// warnedOfSpelling is true once a key under another name has been logged. It belongs to the option Optional, because
	// router adapters create the middleware for each request.
	warnedOfSpelling *atomic.Bool

	// commit is a pointer to keep the struct comparable.
	commit *CommitRule
}

// Optional passes requests without an Idempotency-Key header to the handler, without deduplication. By default they are
// rejected with 400. It logs one warning if such a request has a key under another usual name, such as
// X-Idempotency-Key: see [KeyHeader].
func Optional() Option {
	warned := new(atomic.Bool)
	return func(s *settings) {
		s.optional = true
		s.warnedOfSpelling = warned
	}
}

// KeyHeader reads the key from the named request header instead of Idempotency-Key. The name is not part of the stored
// key, so existing keys remain valid. KeyHeader panics if name is not a valid header name.
func KeyHeader(name string) Option {
	if name == "" || strings.ContainsFunc(name, invalidInHeaderName) {
		panic(fmt.Sprintf(`webhook: KeyHeader: invalid header name %q: pass a name such as "X-Idempotency-Key"`, name))
	}
	return func(s *settings) { s.header = name }
}

// MaxBody limits the size of a request body, in bytes. The default is 1 MiB.
func MaxBody(limit int64) Option { return func(s *settings) { s.maxBody = limit } }

// IdempotencyKey returns middleware for APIs. A request with an Idempotency-Key header is processed once. Retries skip
// the handler and receive the stored response, with the header Idempotent-Replayed: true. The middleware applies to
// POST, PUT, PATCH and DELETE.
//
// A request holds a database connection, and the locks on the rows it has written, until the handler returns. Avoid
// slow calls to other services in the handler.
//
// The wrapped handler is an ordinary http.Handler that writes through db.WithContext(r.Context()). Its writes commit
// together with its response, which is sent after the commit, so it cannot stream or hijack the connection. The
// guarantee does not cover writes that bypass GORM, or writes by an existing worker goroutine that does not receive the
// context. gormtest.Record detects those.
//
// net/http, chi and gorilla/mux use it like any other middleware. For gin, Echo and Fiber, use the module
// idempotencygin, idempotencyecho, idempotencyecho4 or idempotencyfiber in
// github.com/gorm-idempotency/idempotency/contrib. General-purpose adapters hide the handler's response or error from
// the middleware. Such a request is rolled back, and the log explains why.
//
//   - A response below 500 commits the handler's writes and is stored.
//   - 401, 403, 408, 425 and 429 roll back and release the key, so that a retry with a new token does not receive the
//     old rejection.
//   - A 5xx response or a panic rolls back. A retry runs the handler.
//   - A failed gRPC, gRPC-Web or Connect streaming call is rolled back, although its HTTP status is 200.
//   - [CommitIf] replaces the first two rules.
//
// If the client disconnects or times out, a handler that has started gets 30 more seconds, and its response is stored
// for the retry. After that, its context ends and it is rolled back. A deadline of the request's context, such as that
// of http.TimeoutHandler, and Config.HandlerTimeout apply without this delay.
//
// The first response and each replay have the headers, trailers and length that the client would get without the
// middleware. Cookies set by the handler are not replayed, because they may be session cookies.
//
// A retry must have the same query and body. Multipart forms are compared by their fields and files, regardless of the
// boundary, and other bodies byte for byte. If clients serialize their JSON differently for a retry, set a JSONDigest
// for the source "http" in Config.Sources. Protobuf has no stable encoding, notably of map fields: clients must resend
// the same bytes, or marshal deterministically.
//
// owner returns a stable identifier of the caller, such as a customer ID. Keys are scoped to their owner, method and
// path, so that one caller never receives another's response. Do not use an access token, because it changes, and make
// sure that an admin and a customer get different identifiers. Install the middleware after authentication, next to the
// handler. A request whose owner is "" is rejected with 401. A key can have at least 511 bytes, and up to about 1,000 if
// the path and the owner are short.
//
// The middleware's own error responses are those of [Error]. IdempotencyKey panics if db does not have the plugin or
// owner is nil.
func IdempotencyKey(db *gorm.DB, owner func(*http.Request) string, opts ...Option) func(http.Handler) http.Handler {
	if owner == nil {
		panic("webhook: IdempotencyKey: owner is nil: pass a function that returns the ID of the authenticated caller")
	}
	e := newAPIEndpoint(db)
	s := settings{header: keyHeader, commit: new(CommitRule)}
	for _, opt := range opts {
		opt(&s)
	}
	m := middleware{endpoint: e, commit: *s.commit, commitsByDefault: isFinalStatus, needsWholeResponse: true}
	return func(next http.Handler) http.Handler {
		h := &keyHandler{
			wrappedHandler: wrappedHandler{middleware: m, next: next},
			owner:          owner,
			settings:       s,
		}
		return http.HandlerFunc(h.serveRequest)
	}
}

// keyHandler is IdempotencyKey applied to one handler.
type keyHandler struct {
	wrappedHandler

	owner    func(*http.Request) string
	settings settings
}

func (h *keyHandler) serveRequest(w http.ResponseWriter, r *http.Request) {
	if !isMutating(r.Method) {
		h.next.ServeHTTP(w, r)
		return
	}
	lines := r.Header.Values(h.settings.header)
	if len(lines) == 0 && h.settings.optional {
		h.warnOfOtherSpelling(r)
		h.next.ServeHTTP(w, r)
		return
	}
	d, err := h.readDelivery(w, r, lines)
	if err != nil {
		h.fail(w, r, Event{Source: apiSource}, err)
		return
	}
	h.serve(w, r, d)
}

// warnOfOtherSpelling logs, once, that a request without the key's header has a key under another name.
func (h *keyHandler) warnOfOtherSpelling(r *http.Request) {
	other := otherKeyHeader(r)
	if other == "" || h.settings.warnedOfSpelling.Swap(true) {
		return
	}
	h.db.Logger.Warn(r.Context(), "%s: the request is not deduplicated, because it has the header %s instead of %s: "+
		"change the client, or pass webhook.KeyHeader(%q)", logPrefix(r), other, h.settings.header, other)
}

// otherKeyHeader returns the usual name under which a request without the key's header has a key, or "".
func otherKeyHeader(r *http.Request) string {
	for _, name := range usualKeyHeaders {
		if r.Header.Get(name) != "" {
			return name
		}
	}
	return ""
}

// readDelivery reads a request whose key header has the given lines.
func (h *keyHandler) readDelivery(w http.ResponseWriter, r *http.Request, lines []string) (delivery, error) {
	owner := h.owner(r)
	if owner == "" {
		return delivery{}, errNoOwner
	}
	if other := otherKeyHeader(r); len(lines) == 0 && other != "" {
		missing := idError(fmt.Sprintf("the %s header is missing: send the key under that name instead of %s", h.settings.header, other))
		return delivery{}, fmt.Errorf("%w: %w", idempotency.ErrInvalidKey, missing)
	}
	namespace := keyNamespace(r, owner)
	key, err := parseKey(h.settings.header, lines, maxIDBytes-len(namespace+" "))
	if err != nil {
		return delivery{}, fmt.Errorf("%w: %w", idempotency.ErrInvalidKey, err)
	}
	body, err := readBody(w, r, h.settings.maxBody)
	if err != nil {
		return delivery{}, err
	}
	return delivery{
		source:    apiSource,
		id:        namespace + " " + key,
		earlierID: namespace + " " + lines[0], // Earlier versions stored the header without parsing it.
		body:      body,
		payload:   append([]byte(r.URL.RawQuery+"\n"), body...),
		opts:      requestDigestOptions(r, h.config.Sources[apiSource].Digest),
	}, nil
}

// keyNamespace returns the prefix that scopes a client's key to its method, path and owner. The prefix is unambiguous:
// neither a method nor an escaped path contains a space, and a quoted owner ends at its closing quotation mark.
func keyNamespace(r *http.Request, owner string) string {
	namespace := r.Method + " " + receivedURL(r).EscapedPath() + " " + strconv.Quote(owner)
	if len(namespace) > maxNamespaceBytes {
		return fmt.Sprintf("%x", sha256.Sum256([]byte(namespace)))
	}
	return namespace
}

// parseKey returns the key in the lines of the named header, if it has at most limit bytes. It accepts a quoted string,
// as the IETF draft specifies, and an unquoted one, as most clients send. A proxy may have joined identical lines into
// one.
func parseKey(name string, lines []string, limit int) (string, error) {
	if err := requireOneValue(name+" header", lines); err != nil {
		return "", err
	}
	key := unquoteKey(undoubleHeader(lines[0]))
	if key == "" {
		return "", idError("the " + name + " header is empty")
	}
	if len(key) > limit {
		return "", idError(fmt.Sprintf("the %s header is too long: %d bytes, and the limit for this request is %d", name, len(key), limit))
	}
	return key, nil
}

// unquoteKey returns the content of a quoted string, and drops any parameters after it. It returns any other value
// unchanged.
func unquoteKey(value string) string {
	if !strings.HasPrefix(value, `"`) {
		return value
	}
	quoted, err := strconv.QuotedPrefix(value)
	if err != nil {
		return value
	}
	rest := value[len(quoted):]
	if rest != "" && !strings.HasPrefix(rest, ";") {
		return value
	}
	return keyUnescaper.Replace(quoted[1 : len(quoted)-1])
}

// keyUnescaper decodes the two escapes that a string in a header can have (RFC 9651).
var keyUnescaper = strings.NewReplacer(`\\`, `\`, `\"`, `"`)

// requestDigestOptions selects the digest for a request that is not compared byte for byte. It returns nil if the
// configured digest applies as it is.
func requestDigestOptions(r *http.Request, configured idempotency.Digest) []idempotency.Option {
	switch {
	case mediaType(r.Header) == "multipart/form-data":
		return []idempotency.Option{idempotency.WithDigest(idempotency.FormDigest())}
	case strings.HasPrefix(configured.Name, "json"):
		// The payload is the query followed by the body, which is not valid JSON.
		return []idempotency.Option{idempotency.WithDigest(configured.WithQuery())}
	}
	return nil
}

// isMutating reports whether requests with the HTTP method change state.
func isMutating(method string) bool {
	switch method {
	case http.MethodPost, http.MethodPut, http.MethodPatch, http.MethodDelete:
		return true
	}
	return false
}

// isFinalStatus reports whether a status below 500 also applies to retries of the request.
func isFinalStatus(status int) bool {
	switch status {
	case http.StatusUnauthorized, http.StatusForbidden, http.StatusRequestTimeout, http.StatusTooEarly, http.StatusTooManyRequests:
		return false
	}
	return true
}
