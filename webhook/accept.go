package webhook

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/logline"
	"github.com/gorm-idempotency/idempotency/internal/overrule"
)

// Accept returns a webhook endpoint that verifies each request like [Handler], passes the event to store, and responds
// with 200 once store has returned nil. store must save the event durably, for example in a job queue, whose worker then
// calls [Process]. Package inbox does both.
//
// Accept claims no key, so store also receives duplicates, and each gets the response header Idempotent-Queued: true.
// Do not claim the event's key in store: a failed job would look processed, and a redelivery could not recover it.
//
// The event can be stored with encoding/json. Its ID is a valid key, and secrets with common names, such as
// Authorization, are removed from its headers and URL: see [Sender.BeforeStore].
//
// The context of store has the request's values, and ends after 30 seconds, whether or not the provider is still waiting.
// Until then, store is retried after a transient database failure. If it fails, the response is 500, except 200 for
// [idempotency.ErrSkip], 413 for an [http.MaxBytesError], and 422 for an error from [idempotency.Permanent].
//
// ErrSkip and Permanent count as ordinary errors after ctx has ended, or a GORM statement with ctx has timed out or failed
// transiently.
//
// Accept panics where Handler does.
func Accept(db *gorm.DB, sender Sender, store func(ctx context.Context, event Event) error) http.Handler {
	if store == nil {
		panic("webhook: Accept: store is nil: pass the function that saves an event")
	}
	a := &acceptor{receiver: newReceiver(db, sender), store: store}
	return a.serving(a.serveEvent)
}

// Process runs handle once for an event, like [idempotency.Do], with the key, digest and earlier ID that [Handler] would
// use. An endpoint can therefore switch between the two at any time. In a queue's worker, pass the error to
// [idempotency.Decide].
//
// Process verifies nothing. The event comes from [Accept], or from a source that you trust, such as the provider's API:
//
//	_, err := webhook.Process(gormDB, webhook.Stripe(secret), webhook.Event{Body: body}, handle)
//
// If event.ID is empty, Sender.ID reads it from the event's headers or body. It must be the endpoint's ID, which is not
// always the provider's: GitHub's needs the hook ID too. event.Source must be empty or equal to Sender.Source.
//
// opts are passed to Do, whose result and errors Process returns.
func Process(db *gorm.DB, sender Sender, event Event, handle func(tx *gorm.DB) error, opts ...idempotency.Option) (*idempotency.Result, error) {
	config, err := idempotency.ConfigOf(db)
	if err != nil {
		return nil, err
	}
	if handle == nil {
		return nil, fmt.Errorf("%w: the handler is nil", idempotency.ErrUnsupported)
	}
	event, err = sender.completeEvent(event)
	if err != nil {
		return nil, err
	}
	if sender.isInQuery(event) && !sender.hasOwnDigest(config) && hasRemovedSecret(event.URL) {
		// The digest of the original query is unknown. With another name, this one is not compared with it.
		digest := queryDigest(event.URL.RawQuery, sender.Ignore)
		digest.Name = "stored-" + digest.Name
		opts = withDefaultDigest(digest, opts)
	}
	return sender.delivery(event, sender.options(config, opts)).do(db, handle)
}

// completeEvent fills in the fields that the caller of Process may omit.
func (s Sender) completeEvent(event Event) (Event, error) {
	if event.Source != "" && event.Source != s.Source {
		reason := fmt.Sprintf("of the event is %.255q, but Sender.Source is %.255q", event.Source, s.Source)
		return Event{}, &idempotency.InvalidKeyError{Field: "source", Reason: reason}
	}
	event.URL = cmp.Or(event.URL, &url.URL{})
	if event.ID != "" || s.ID == nil {
		return event, nil
	}
	id, err := s.ID(event.Header, event.Body)
	if err != nil {
		return Event{}, fmt.Errorf("%w: %w; set Event.ID, or pass the original headers and body", idempotency.ErrInvalidKey, err)
	}
	event.ID = id
	return event, nil
}

// acceptor implements Accept.
type acceptor struct {
	receiver

	store func(ctx context.Context, event Event) error
}

func (a *acceptor) serveEvent(w http.ResponseWriter, r *http.Request, event Event) {
	if err := idempotency.ValidateKey(event.Source, event.ID); err != nil {
		a.fail(w, r, event, err)
		return
	}
	began := time.Now()
	err := a.save(r, event)
	if err == nil {
		w.Header().Set("Idempotent-Queued", "true")
	}
	if err == nil || isSkip(err) {
		a.respond(w, http.StatusOK, nil, nil)
		return
	}
	a.fail(w, r, event, storeError{cause: err})
	a.observe(r.Context(), idempotency.Observation{
		Kind:     idempotency.Failed,
		Source:   event.Source,
		EventID:  event.ID,
		Duration: time.Since(began),
		Err:      err,
	})
}

// maxStoreRetryDelay limits the delay between two calls of the store function.
const maxStoreRetryDelay = time.Second

// save passes an event to the store function, and retries transient failures. It continues after the provider has left,
// because some providers never redeliver.
func (a *acceptor) save(r *http.Request, event Event) error {
	event, err := a.sender.storableEvent(r, event)
	if err != nil {
		return err
	}
	a.warnOfRemovedValues(r, event)
	ctx, cancel := context.WithTimeout(context.WithoutCancel(r.Context()), gracePeriod)
	defer cancel()
	for delay := firstRetryDelay; ; delay = min(2*delay, maxStoreRetryDelay) {
		err := overrule.Watch(ctx, func(ctx context.Context) error { return a.store(ctx, event) })
		if !idempotency.Transient(err) || sleep(ctx, delay) != nil {
			return err
		}
	}
}

// warnOfRemovedValues logs the parts of a URL that the handler will miss if they were wrongly taken for secrets.
func (a *acceptor) warnOfRemovedValues(r *http.Request, stored Event) {
	for _, part := range removedFromURL(r, stored) {
		if a.warnings.first(part) { // The line omits the path, which may contain the secret.
			logline.Warnf(r.Context(), a.db.Logger, "webhook: events of source %q are stored without the value of the %s, "+
				"because its name suggests a secret; if the handler needs it, restore it in Sender.BeforeStore", a.sender.Source, part)
		}
	}
}

// storeError is an error of the store function. Like that of a handler, it is not the client's fault.
type storeError struct{ cause error }

func (e storeError) Error() string      { return "webhook: the event was not accepted: " + e.cause.Error() }
func (e storeError) Unwrap() error      { return e.cause }
func (storeError) Is(target error) bool { return target == errHandler }

func isTooLargeToStore(err error) bool {
	return errors.As(err, new(storeError)) && errors.As(err, new(*http.MaxBytesError))
}

var errEarlierIDRemoved = errors.New("Sender.EarlierID reads a header that is not stored: restore it in Sender.BeforeStore")

// storableEvent returns a copy of a request's event without its secrets.
func (s Sender) storableEvent(r *http.Request, event Event) (Event, error) {
	stored := event
	stored.Header = http.Header{}
	maps.Copy(stored.Header, event.Header.Clone())
	maps.DeleteFunc(stored.Header, func(name string, _ []string) bool { return isSecretName(name) })
	stored.URL = urlWithoutSecrets(r)
	if s.BeforeStore != nil {
		s.BeforeStore(r, &stored)
	}
	if s.earlierIDOf(stored) != s.earlierIDOf(event) { // The event could be processed a second time.
		return Event{}, errEarlierIDRemoved
	}
	return stored, nil
}

// secretNames matches the names of headers and parameters that hold a credential or a signature, or a copy of the URL.
// It does not match every name with the word "key", because Bitbucket sends an event's type in X-Event-Key.
// The comment of Sender.BeforeStore lists these names.
var secretNames = regexp.MustCompile(`(?i)` + strings.Join([]string{
	`authorization|authentication|cookie|credential|hmac|jwt|oidc|password|passwd|secret|signature|token|verif`,
	`(api|access|auth|client|functions|private|shared|subscription|webhook)[-_]?key`,
	`(^|[^a-z])(auth|pass|pwd|sig|sign)($|[^a-z])`,
	`^(code|key)$`,
	`referer|(forwarded|original|rewrite)-(path|uri|url)`,
}, "|"))

// isSecretName makes an exception for names such as I-Twilio-Idempotency-Token, which identify the event.
func isSecretName(name string) bool {
	if strings.Contains(strings.ToLower(name), "idempotency") {
		return false
	}
	return secretNames.MatchString(name) || secretNames.MatchString(camelCaseHump.ReplaceAllString(name, "$1-$2"))
}

var camelCaseHump = regexp.MustCompile(`([a-z])([A-Z])`)

// pathWildcard matches a wildcard in a pattern of http.ServeMux.
var pathWildcard = regexp.MustCompile(`\{(\w+)(\.\.\.)?\}`)

// urlWithoutSecrets returns a copy of a request's URL without a user, and without the values of the query parameters and
// path wildcards that have the name of a secret.
func urlWithoutSecrets(r *http.Request) *url.URL {
	stored := *r.URL
	stored.User = nil
	for _, name := range secretWildcards(r) {
		stored.Path = strings.ReplaceAll(stored.Path, "/"+r.PathValue(name), "/-")
		stored.RawPath = ""
	}
	parameters := strings.Split(stored.RawQuery, "&")
	for i, parameter := range parameters {
		if name, isSecret := secretParameter(parameter); isSecret {
			parameters[i] = name + "="
		}
	}
	stored.RawQuery = strings.Join(parameters, "&")
	return &stored
}

// secretWildcards returns the names of the request's path wildcards that have a value, and the name of a secret.
func secretWildcards(r *http.Request) (names []string) {
	for _, wildcard := range pathWildcard.FindAllStringSubmatch(r.Pattern, -1) {
		if name := wildcard[1]; r.PathValue(name) != "" && isSecretName(name) {
			names = append(names, name)
		}
	}
	return names
}

// removedFromURL describes the values that urlWithoutSecrets has removed, and Sender.BeforeStore has not restored.
func removedFromURL(r *http.Request, stored Event) (parts []string) {
	storedURL := cmp.Or(stored.URL, &url.URL{})
	for _, name := range secretWildcards(r) {
		value := r.PathValue(name)
		restored := strings.Contains(storedURL.Path, "/"+value) || isInNewHeader(r, stored, value)
		if !restored {
			parts = append(parts, fmt.Sprintf("path wildcard %q", name))
		}
	}
	query := r.URL.Query()
	storedQuery := storedURL.Query()
	for name := range query {
		value := query.Get(name)
		hasValue := strings.Trim(value, "=") != "" // Otherwise the name may itself be a secret, in padded base64.
		emptied := hasValue && storedQuery.Get(name) == ""
		if emptied && isSecretName(name) && !isInNewHeader(r, stored, value) {
			parts = append(parts, fmt.Sprintf("query parameter %.64q", name))
		}
	}
	return parts
}

// isInNewHeader reports whether Sender.BeforeStore has copied a value to a header.
func isInNewHeader(r *http.Request, stored Event, value string) bool {
	for name, values := range stored.Header {
		if slices.Contains(values, value) && !slices.Contains(r.Header[name], value) {
			return true
		}
	}
	return false
}

// secretParameter returns the name in "name=value", and whether it is that of a secret.
func secretParameter(parameter string) (name string, isSecret bool) {
	name, _, hasValue := strings.Cut(parameter, "=")
	decoded, _ := url.QueryUnescape(name)
	return name, hasValue && isSecretName(cmp.Or(decoded, name))
}

// hasRemovedSecret reports whether urlWithoutSecrets may have changed a query.
func hasRemovedSecret(u *url.URL) bool {
	return slices.ContainsFunc(strings.Split(u.RawQuery, "&"), func(parameter string) bool {
		name, isSecret := secretParameter(parameter)
		return isSecret && parameter == name+"="
	})
}
