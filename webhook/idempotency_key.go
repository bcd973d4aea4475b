package webhook

import (
	"crypto/sha256"
	"fmt"
	"mime"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// keyHeader names a request, so that the request takes effect once however often it comes.
const keyHeader = "Idempotency-Key"

// Option changes what [IdempotencyKey] does.
type Option func(*settings)

type settings struct {
	optional bool
	maxBody  int64
	commit   *CommitRule // a pointer keeps the struct comparable
}

// Optional lets a request without the header Idempotency-Key pass, unprotected. By default it is refused with 400.
func Optional() Option { return func(s *settings) { s.optional = true } }

// MaxBody limits a request's body, in bytes. 1 MiB by default.
func MaxBody(limit int64) Option { return func(s *settings) { s.maxBody = limit } }

// IdempotencyKey is a middleware for APIs. A request with the header Idempotency-Key takes effect once, and when it
// comes again gets the first answer, with the header Idempotent-Replayed: true. It concerns POST, PUT, PATCH and
// DELETE.
//
// The price: the request holds a database connection, and the locks of the rows that it has written, until the handler
// returns. Keep slow calls of other services out of it.
//
// The wrapped handler is an ordinary one that writes through db.WithContext(r.Context()). What it writes is committed
// with its answer, and the client is answered after that. So the handler cannot stream, and cannot take the connection
// over. What it writes past GORM, or by a worker that was there before and does not get the context, is outside of the
// promise: gormtest.Record finds that.
//
// net/http, chi and gorilla/mux take the middleware as any other. gin, Echo and Fiber need an adapter that hands the
// handler's answer over: see docs/handlers.md. Behind another one the first request is undone, and the log says why.
//
//   - An answer below 500 is kept, and so are the handler's rows.
//   - 401, 403, 408, 425 and 429 undo the rows and give the key back, so that a new token is not answered with an old
//     refusal.
//   - A 5xx, a panic, and a client that goes away undo everything. The next request runs the handler again.
//   - A failed gRPC, gRPC-Web or Connect streaming call is rolled back, although its HTTP status is 200.
//   - [CommitIf] replaces the first two rules.
//
// The first answer and each replay have the headers, trailers and length that the client would get without the
// middleware. A cookie that the handler sets is not replayed, since it may be a session's.
//
// A request is the same if its query and body are: the fields and files of a form, whatever separates them, and else
// the bytes. For clients that write their JSON anew, set a JSONDigest for the source "http" in Config.Sources.
// Protobuf has no stable encoding, notably of map fields: clients must resend the same bytes, or marshal
// deterministically.
//
// owner names the caller, such as a customer's id: a key belongs to its owner, method and path, so that nobody gets
// another's answer. A token is no name, because it changes, and an admin and a customer need two. So the middleware's
// place is behind authentication, next to the handler. A request whose owner is "" is refused with 401.
//
// It panics if db has no plugin, or without an owner function. What it answers by itself is [Error]'s.
func IdempotencyKey(db *gorm.DB, owner func(*http.Request) string, opts ...Option) func(http.Handler) http.Handler {
	if owner == nil {
		panic("webhook: IdempotencyKey needs a function that names the owner of a request")
	}
	config, err := idempotency.ConfigOf(db)
	if err != nil {
		panic(err)
	}
	s := settings{commit: new(CommitRule)}
	for _, opt := range opts {
		opt(&s)
	}
	around := middleware{
		endpoint:         endpoint{db: db, config: config, inFlightStatus: http.StatusConflict},
		commit:           *s.commit,
		commitsByDefault: func(status int) bool { return !slices.Contains(retryableStatuses, status) },
	}
	return func(next http.Handler) http.Handler {
		mounted := &wrappedHandler{middleware: around, next: next}
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			keys := r.Header.Values(keyHeader)
			if !slices.Contains(mutatingMethods, r.Method) || len(keys) == 0 && s.optional {
				next.ServeHTTP(w, r)
				return
			}
			d, err := keyed(w, r, owner(r), keys, s.maxBody, around.config.Sources[apiSource].Digest)
			if err != nil {
				around.fail(w, r, Event{Source: apiSource}, err)
				return
			}
			mounted.serve(w, r, d, func(handle func(*gorm.DB) error) (*idempotency.Result, error) {
				return d.do(db.WithContext(r.Context()), handle)
			})
		})
	}
}

// apiSource is that of the middleware's requests in the table of keys.
const apiSource = "http"

// mutatingMethods are the methods that have an effect.
var mutatingMethods = []string{http.MethodPost, http.MethodPut, http.MethodPatch, http.MethodDelete}

// retryableStatuses are the statuses below 500 that another request may not meet.
var retryableStatuses = []int{
	http.StatusUnauthorized, http.StatusForbidden, http.StatusRequestTimeout, http.StatusTooEarly, http.StatusTooManyRequests,
}

// keyed is the delivery that a request with a key is.
func keyed(w http.ResponseWriter, r *http.Request, owner string, keys []string, maxBody int64, configured idempotency.Digest) (d delivery, err error) {
	if owner == "" {
		return d, errNoOwner
	}
	key, err := readKey(keys)
	if err != nil {
		return d, err
	}
	if d.body, err = readBody(w, r, maxBody); err != nil {
		return d, err
	}
	// Neither a method nor an escaped path has a space, and a quoted owner ends at its second quotation mark: no two
	// requests have one id.
	place := r.Method + " " + receivedURL(r).EscapedPath() + " " + strconv.Quote(owner)
	if len(place) > 512 { // an id has at most 1,024 bytes
		place = fmt.Sprintf("%x", sha256.Sum256([]byte(place)))
	}
	d.source, d.id, d.earlierID = apiSource, place+" "+key, place+" "+keys[0]
	d.payload = append([]byte(r.URL.RawQuery+"\n"), d.body...)
	if digest, ok := digestOf(r, configured); ok {
		d.opts = []idempotency.Option{idempotency.WithDigest(digest)}
	}
	return d, nil
}

// readKey reads the header as the draft of the IETF has it, a string in quotation marks, and as most clients send it,
// without them. A proxy may have joined two equal lines to one.
func readKey(lines []string) (string, error) {
	if len(lines) != 1 {
		return "", fmt.Errorf("%w: the header %s comes %d times", idempotency.ErrInvalidKey, keyHeader, len(lines))
	}
	key := undoubleHeader(lines[0])
	if quoted, err := strconv.QuotedPrefix(key); err == nil && key[0] == '"' && (quoted == key || key[len(quoted)] == ';') {
		key = keyUnescaper.Replace(quoted[1 : len(quoted)-1])
	}
	if key == "" {
		return "", fmt.Errorf("%w: the header %s is empty", idempotency.ErrInvalidKey, keyHeader)
	}
	return key, nil
}

// keyUnescaper reads the two escapes that a string in a header can have (RFC 9651).
var keyUnescaper = strings.NewReplacer(`\\`, `\`, `\"`, `"`)

// undoubleHeader is a header's value, of which a proxy may have joined several equal lines by commas. A line may have commas
// of its own.
func undoubleHeader(value string) string {
	parts := strings.Split(value, ",")
	same := func(a, b string) bool { return strings.TrimSpace(a) == strings.TrimSpace(b) }
	n := 1 // parts of a line
	for len(parts)%n != 0 || !slices.EqualFunc(parts[n:], parts[:len(parts)-n], same) {
		n++
	}
	return strings.TrimSpace(strings.Join(parts[:n], ","))
}

// digestOf says what of a request has to be the same where that is not all of it.
func digestOf(r *http.Request, configured idempotency.Digest) (idempotency.Digest, bool) {
	kind, _, _ := mime.ParseMediaType(r.Header.Get("Content-Type"))
	switch {
	case kind == "multipart/form-data":
		return idempotency.FormDigest(), true
	case strings.HasPrefix(configured.Name, "json"): // query and body together are no JSON
		return configured.WithQuery(), true
	}
	return idempotency.Digest{}, false
}
