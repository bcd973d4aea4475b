package webhook

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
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

	// providerID finds Event.ProviderID. Every preset sets it, because the caller may replace ID and EarlierID.
	providerID func(header http.Header, body []byte) (string, error)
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
	event = Event{Source: s.Source, Header: r.Header}
	if event.Body, err = readBody(w, r, s.MaxBody); err != nil {
		return event, nil, err
	}
	if s.Reply != nil {
		reply = s.Reply(r.Header, event.Body)
	}
	if reply == nil || !reply.Unsigned {
		err := s.verify(r, event.Body)
		if err != nil && len(event.Body) == 0 {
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
	event.ID, err = s.ID(r.Header, event.Body)
	if err != nil && !errors.Is(err, ErrBody) {
		err = fmt.Errorf("%w: %w", idempotency.ErrInvalidKey, err)
	}
	return event, nil, err
}

func (s Sender) verify(r *http.Request, body []byte) error {
	if s.VerifyRequest != nil {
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
func (s Sender) delivery(event Event, opts []idempotency.Option) delivery {
	d := delivery{source: s.Source, id: event.ID, shared: true, body: event.Body, payload: event.Body, opts: opts}
	if s.EarlierID != nil {
		d.earlier, _ = s.EarlierID(event.Header, event.Body) // an event that had no id before was not stored
	}
	return d
}

// options are those of Do. The user's digest for the source comes before the sender's.
func (s Sender) options(config idempotency.Config, opts []idempotency.Option) []idempotency.Option {
	if configured, ok := config.Sources[s.Source]; len(s.Ignore) == 0 || ok && configured.Digest.Name != config.Digest.Name {
		return opts
	}
	return append([]idempotency.Option{idempotency.WithDigest(idempotency.JSONDigest(s.Ignore...))}, opts...)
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
	case s.Source == "" || s.ID == nil || s.Verify == nil && s.VerifyRequest == nil:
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
			return single(values[0]), nil
		}
		return "", fmt.Errorf("the request needs one header %s", name)
	}
}

// FieldID takes the id from a field of the JSON body: a string or a number.
func FieldID(name string) func(http.Header, []byte) (string, error) {
	return func(header http.Header, body []byte) (string, error) {
		var fields map[string]json.RawMessage
		if err := json.Unmarshal(body, &fields); err != nil {
			return "", fmt.Errorf("%w: it %s", ErrBody, unreadable(header, body))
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

// unreadable says why a body is no JSON object, as far as its first bytes show. They are no payload yet.
func unreadable(header http.Header, body []byte) string {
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

// withReceiver makes an id of two: the event's, and that of the receiver, which several of one event have. A request
// that names no receiver has the event's id alone.
func withReceiver(event, receiver func(http.Header, []byte) (string, error)) func(http.Header, []byte) (string, error) {
	return func(header http.Header, body []byte) (string, error) {
		id, err := event(header, body)
		if to, missing := receiver(header, body); err == nil && missing == nil {
			id += " " + to
		}
		return id, err
	}
}
