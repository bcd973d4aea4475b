package webhook

import (
	"encoding/json"
	"errors"
	"net/http"
	"net/url"
	"regexp"
	"slices"
)

// Many providers check an endpoint with an unsigned request that the application's own handler responds to. Anyone can
// send such a request, so it is passed to the handler only if it cannot carry an event.

var (
	handshakeMethods = []string{http.MethodGet, http.MethodHead, http.MethodOptions}

	// challengeName matches the parameters and headers that carry a challenge.
	challengeName = regexp.MustCompile(`(?i)challenge|^hub[._]|^echo|^crc|^(verify|verification|validation)[-_]?(token|code|key)?$`)

	// companionName matches the parameters that providers send alongside a challenge.
	companionName = regexp.MustCompile(`(?i)^((msg_)?signature|timestamp|nonce|token|mode)$`)
)

// isDeclaredHandshake reports whether Sender.Handshake accepts the request.
func (s Sender) isDeclaredHandshake(r *http.Request, body []byte) bool {
	return s.Handshake != nil && len(body) == 0 && s.Handshake(r)
}

// looksLikeHandshake is the rule that applies if Sender.Handshake is nil.
func (s Sender) looksLikeHandshake(r *http.Request, body []byte) bool {
	if s.Handshake != nil {
		return false
	}
	if len(body) > 0 || !slices.Contains(handshakeMethods, r.Method) {
		return false
	}
	query, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil || s.carriesID(r) {
		return false
	}
	switch {
	case len(query) == 0:
		return true
	case hasChallenge(r) && hasOnlyHandshakeParameters(query):
		return true
	}
	return s.isUnrelatedToEvents(r, query)
}

// hasChallenge reports whether a query parameter or a header has the name of a challenge.
func hasChallenge(r *http.Request) bool {
	for _, fields := range []map[string][]string{r.URL.Query(), r.Header} {
		for name := range fields {
			if challengeName.MatchString(name) {
				return true
			}
		}
	}
	return false
}

func hasOnlyHandshakeParameters(query url.Values) bool {
	for name := range query {
		if !challengeName.MatchString(name) && !companionName.MatchString(name) {
			return false
		}
	}
	return true
}

// carriesID reports whether a request without a body has an event ID. An ID that a blank request has too, such as the
// hash of the empty body, does not count.
func (s Sender) carriesID(r *http.Request) bool {
	id, err := s.probeID(r, nil)
	if err != nil {
		return false
	}
	// The blank request must not have the context of r, in which routers keep path variables.
	blank := &http.Request{Method: r.Method, URL: &url.URL{}, Header: http.Header{}}
	blankID, _ := s.probeID(blank, nil)
	return id != blankID
}

// isUnrelatedToEvents reports whether a query is safe to treat as the application's own, as in ?tenant=7: the sender
// does not look at URLs, its IDs come from a header or a JSON body, and no parameter has the name of their ID field.
// A sender of forms does not qualify, because r.FormValue reads the query too.
func (s Sender) isUnrelatedToEvents(r *http.Request, query url.Values) bool {
	hasFormEvent := query.Has("payload") // GitHub and Slack can send an event as this form field.
	if s.VerifyRequest != nil || s.RequestID != nil || hasFormEvent {
		return false
	}
	_, err := s.probeID(r, nil)
	var syntax *json.SyntaxError
	expectsJSON := errors.Is(err, ErrBody) || errors.As(err, &syntax)
	lacksIDHeader := errors.As(err, new(idError)) // Without a body, only the functions that read headers return one.
	if !expectsJSON && !lacksIDHeader {
		return false
	}
	fields := make(map[string]string, len(query))
	for name := range query {
		fields[name] = "1"
	}
	asBody, err := json.Marshal(fields)
	if err != nil {
		return false
	}
	id, err := s.probeID(r, asBody)
	return err != nil || id == ""
}

var errIDPanicked = errors.New("webhook: the ID function panicked")

// probeID calls the ID function with input that may not be an event. A function written for verified events may panic.
func (s Sender) probeID(r *http.Request, body []byte) (id string, err error) {
	defer func() {
		if recover() != nil {
			err = errIDPanicked
		}
	}()
	return s.eventID(r, body)
}
