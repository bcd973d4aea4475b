package webhook

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"time"

	"github.com/gorm-idempotency/idempotency"
)

// Sender is what has to be known of a service that sends webhooks. Those below are ready to use, and can be changed:
//
//	sender := webhook.Stripe(secret)
//	sender.Source = "stripe-test"
type Sender struct {
	// Source is the sender's name in the table of keys. Two accounts whose ids may be the same need two names.
	Source string

	// ID finds the event's id, which is the same at each delivery. See [HeaderID] and [FieldID]. It returns an
	// [ErrBody] if the body is to blame.
	ID func(header http.Header, body []byte) (string, error)

	// Verify returns an error unless the sender has sent the request. See [HMAC].
	Verify func(header http.Header, body []byte) error

	// Ignore are JSON Pointers of the fields that the sender changes between deliveries of an event, such as a counter.
	// They also apply to the fields of a URL-encoded form, as in "/timestamp".
	Ignore []string

	// RetryHorizon is how long the sender keeps delivering by itself. Keys have to be kept for longer. 0: not known.
	RetryHorizon time.Duration

	// MaxBody limits a request's body, in bytes. 0: 1 MiB.
	MaxBody int64

	// Challenge answers a request that is no event but a question whether somebody is there. nil: there are none.
	Challenge func(body []byte) (answer []byte, ok bool)

	// VerifyRequest takes the place of Verify for a sender that signs the request's address too.
	VerifyRequest func(r *http.Request, body []byte) error

	// Reply answers any request that is no event: a question that comes in headers, a ping, a notice. It returns nil
	// for an event.
	Reply func(header http.Header, body []byte) *Reply

	// EarlierID finds the id under which earlier versions of the program have stored the event, so that their keys
	// count. Events of different payloads may share it. It costs each new event a look-up: set it to nil once those
	// keys have expired. nil: there is none.
	EarlierID func(header http.Header, body []byte) (string, error)

	// ResendHorizon is how long somebody can ask the sender to deliver an event again, or switch on that it does. If
	// keys are kept for less, the log says so. 0: not known.
	ResendHorizon time.Duration

	// RequestID replaces ID for a provider that sends the event's ID in the URL. See [QueryID]. The function may also
	// call r.FormValue or r.PathValue.
	//
	// If a request has no body, its query must be equal between deliveries, unless the source or the endpoint has its
	// own digest. List parameters that change in Ignore, as in "/timestamp".
	RequestID func(r *http.Request, body []byte) (string, error)

	// Handshake reports whether a request without a body is the provider's check of the endpoint. [EventID] passes it
	// to the handler without verification or a transaction, so accept only what the handler never treats as an event.
	// If nil, common handshakes are recognized: see docs/senders.md. [Handler] does not use it.
	Handshake func(r *http.Request) bool

	// Commit sets which responses commit under [EventID], for a provider that expects failures as, for example, 200
	// with the body "fail". If nil, every 2xx commits. [Handler] panics if it is set, because there the error that the
	// function returns decides.
	Commit CommitRule

	// providerID finds Event.ProviderID. Every preset sets it, because the caller may replace ID and EarlierID.
	providerID func(header http.Header, body []byte) (string, error)

	// redactsResends is true for a provider that removes data from the events that it resends.
	redactsResends bool

	// emptySuccess has the headers and body for a successful response that has no content. It may be nil.
	emptySuccess *Reply
}

// Reply is the answer to a request that is no event.
type Reply struct {
	Status   int // 0: 200
	Header   http.Header
	Body     []byte
	Unsigned bool   // the sender does not sign such a request
	Warning  string // for the log, such as that the sender holds events back
}

// read is what the sender has delivered: an event, or else a reply to what is none.
func (s Sender) read(w http.ResponseWriter, r *http.Request) (event Event, reply *Reply, err error) {
	body, err := readBody(w, r, s.MaxBody)
	if err != nil {
		return Event{Source: s.Source}, nil, err
	}
	return s.parse(r, body)
}

// parse verifies a request and finds its event ID, or the reply if it is not an event.
func (s Sender) parse(r *http.Request, body []byte) (event Event, reply *Reply, err error) {
	event = Event{Source: s.Source, Header: r.Header, Body: body, URL: r.URL}
	if s.Reply != nil {
		reply = s.Reply(r.Header, event.Body)
	}
	if reply == nil || !reply.Unsigned {
		err := s.verify(r, event.Body)
		if err != nil && len(event.Body) == 0 && slices.Contains(mutatingMethods, r.Method) {
			err = fmt.Errorf("%w; the body is empty, or other code has read it before", err)
		}
		if err != nil {
			return event, nil, fmt.Errorf("%w: %w", ErrSignature, err)
		}
	}
	if s.Challenge != nil && reply == nil {
		if answer, ok := s.Challenge(event.Body); ok {
			reply = &Reply{Body: answer}
		}
	}
	if reply != nil {
		return event, reply, nil
	}
	event.ID, err = s.eventID(r, event.Body)
	if err != nil && !errors.Is(err, ErrBody) {
		err = fmt.Errorf("%w: %w", idempotency.ErrInvalidKey, err)
	}
	return event, nil, err
}

func (s Sender) eventID(r *http.Request, body []byte) (string, error) {
	if s.RequestID == nil {
		return s.ID(r.Header, body)
	}
	clone := r.Clone(r.Context()) // parsing a form must not affect the handler's request
	clone.Body = io.NopCloser(bytes.NewReader(body))
	defer func() {
		if clone.MultipartForm != nil && r.MultipartForm == nil {
			_ = clone.MultipartForm.RemoveAll()
		}
	}()
	id, err := s.RequestID(clone, body)
	if err == nil && id == "" {
		return "", errors.New("the RequestID function returned an empty ID")
	}
	return id, err
}

func (s Sender) verify(r *http.Request, body []byte) error {
	if s.VerifyRequest != nil {
		r.Body = io.NopCloser(bytes.NewReader(body)) // Otherwise r.FormValue would cache an empty form for the handler.
		return s.VerifyRequest(r, body)
	}
	return s.Verify(r.Header, body)
}

// providerIDOf returns the value of Event.ProviderID.
func (s Sender) providerIDOf(event Event) string {
	if s.providerID == nil {
		return event.ID
	}
	id, _ := s.providerID(event.Header, event.Body) // a replaced Sender.ID may accept requests that have none
	return id
}

// delivery is the event as one that takes effect once.
func (s Sender) delivery(event Event, options eventOptions) delivery {
	d := delivery{source: s.Source, id: event.ID, earlierIDShared: true, body: event.Body, payload: event.Body, opts: options(event)}
	d.redacted = s.isRedactedResend(event)
	if s.EarlierID != nil {
		d.earlierID, _ = s.EarlierID(event.Header, event.Body) // an event that had no id before was not stored
	}
	return d
}

// eventOptions returns the options of Do for an event.
type eventOptions func(Event) []idempotency.Option

// options adds the sender's digest to opts. A digest in opts, or one configured for the source, takes precedence.
func (s Sender) options(config idempotency.Config, opts []idempotency.Option) eventOptions {
	if configured, ok := config.Sources[s.Source]; ok && configured.Digest.Name != config.Digest.Name {
		return func(Event) []idempotency.Option { return opts }
	}
	with := func(digest idempotency.Digest) []idempotency.Option {
		return append([]idempotency.Option{idempotency.WithDigest(digest)}, opts...)
	}
	ignoring := with(idempotency.JSONDigest(s.Ignore...))
	return func(event Event) []idempotency.Option {
		switch {
		case s.RequestID != nil && len(event.Body) == 0:
			return with(queryDigest(event.URL.RawQuery, s.Ignore))
		case len(s.Ignore) > 0 && isForm(event):
			return with(queryDigest(string(event.Body), s.Ignore))
		case len(s.Ignore) > 0:
			return ignoring
		case s.payloadMayChange(event):
			return with(anyPayload)
		}
		return opts
	}
}

// check says why a sender could never be served, and what may go wrong later.
func (s Sender) check(config idempotency.Config) (warning string, err error) {
	retention := config.Retention
	if source, ok := config.Sources[s.Source]; ok {
		retention = source.Retention
	}
	keep := func(horizon time.Duration) string {
		return fmt.Sprintf("webhook: %s may deliver an event again after %.3g days, and its key is kept for %.3g, so that it takes effect again: "+
			"set Retention in idempotency.Config, or in its Sources[%q], to more than %.3[2]g days",
			s.Source, horizon.Hours()/24, retention.Hours()/24, s.Source)
	}
	switch {
	case s.Source == "" || s.ID == nil && s.RequestID == nil || s.Verify == nil && s.VerifyRequest == nil:
		return "", errors.New("webhook: a Sender needs Source, ID and Verify")
	case retention <= s.RetryHorizon:
		return "", errors.New(keep(s.RetryHorizon))
	case retention < s.ResendHorizon:
		return keep(s.ResendHorizon), nil
	}
	return "", nil
}

// HeaderID takes the id from a header. One that is missing, or comes twice, is an error.
func HeaderID(name string) func(http.Header, []byte) (string, error) {
	return func(header http.Header, _ []byte) (string, error) {
		if values := header.Values(name); len(values) == 1 && values[0] != "" {
			return undoubleHeader(values[0]), nil
		}
		return "", fmt.Errorf("the request needs one header %s", name)
	}
}

// FieldID takes the id from a field of the JSON body: a string or a number.
func FieldID(name string) func(http.Header, []byte) (string, error) {
	return func(header http.Header, body []byte) (string, error) {
		var fields map[string]json.RawMessage
		if err := json.Unmarshal(body, &fields); err != nil {
			return "", fmt.Errorf("%w: it %s", ErrBody, describeInvalidJSON(header, body))
		}
		var text string
		if json.Unmarshal(fields[name], &text) == nil && text != "" {
			return text, nil
		}
		var number json.Number
		if json.Unmarshal(fields[name], &number) == nil && number != "" {
			return number.String(), nil
		}
		return "", fmt.Errorf("the body has no field %s that is a text or a number", name)
	}
}

// describeInvalidJSON says why a body is no JSON object, as far as its first bytes show. They are no payload yet.
func describeInvalidJSON(header http.Header, body []byte) string {
	for _, known := range []struct{ start, what string }{
		{"\xef\xbb\xbf", "begins with a byte-order mark"},
		{"\xff\xfe", "is in UTF-16"},
		{"\xfe\xff", "is in UTF-16"},
		{"{\x00", "is in UTF-16"},
		{"\x00{", "is in UTF-16"},
		{"\x1f\x8b", "is compressed"},
		{"{", "begins as JSON, and has a mistake or ends too early"},
	} {
		if bytes.HasPrefix(body, []byte(known.start)) {
			return known.what
		}
	}
	return fmt.Sprintf("has %d bytes of the Content-Type %.100q", len(body), header.Get("Content-Type"))
}

// withReceiverID makes an id of two: the event's, and that of the receiver, which several of one event have. A request
// that names no receiver has the event's id alone.
func withReceiverID(event, receiver func(http.Header, []byte) (string, error)) func(http.Header, []byte) (string, error) {
	return func(header http.Header, body []byte) (string, error) {
		id, err := event(header, body)
		if to, missing := receiver(header, body); err == nil && missing == nil {
			id += " " + to
		}
		return id, err
	}
}
