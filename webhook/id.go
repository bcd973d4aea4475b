package webhook

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
)

// maxIDBytes is the limit that [idempotency.Do] has for an event ID.
const maxIDBytes = 1024

// idFunc extracts an ID from a request. It has the signature of Sender.ID.
type idFunc = func(header http.Header, body []byte) (string, error)

// HeaderID returns a function for Sender.ID that takes the ID from a header. A missing, empty or repeated header is an
// error.
func HeaderID(name string) func(http.Header, []byte) (string, error) {
	return func(header http.Header, _ []byte) (string, error) {
		values := header.Values(name)
		if err := requireOneValue(name+" header", values); err != nil {
			return "", err
		}
		return undoubleHeader(values[0]), nil
	}
}

// FieldID returns a function for Sender.ID that takes the ID from a top-level field of the JSON body. The field must be
// a string or a number.
func FieldID(name string) func(http.Header, []byte) (string, error) {
	return func(header http.Header, body []byte) (string, error) {
		var fields map[string]json.RawMessage
		if err := json.Unmarshal(body, &fields); err != nil {
			if json.Valid(body) {
				return "", notObjectError{reason: idError(fmt.Sprintf("the body is not a JSON object, so it has no field %q", name))}
			}
			return "", invalidJSONError(header, body)
		}
		var text string
		if err := json.Unmarshal(fields[name], &text); err == nil && text != "" {
			if lostCharacters(fields[name], text) {
				return "", idError(fmt.Sprintf("the field %q of the body is not valid UTF-8", name))
			}
			return text, nil
		}
		var number json.Number
		if err := json.Unmarshal(fields[name], &number); err == nil && number != "" {
			return number.String(), nil
		}
		return "", idError(fmt.Sprintf("the field %q of the body is missing, empty, or not a string or number", name))
	}
}

// lostCharacters reports whether decoding a JSON string replaced invalid bytes or unpaired surrogates with U+FFFD.
// Different IDs would then have the same key.
func lostCharacters(encoded json.RawMessage, decoded string) bool {
	const replacement = "\uFFFD"
	literal := strings.Count(string(encoded), replacement)
	escaped := strings.Count(strings.ToLower(string(encoded)), `\ufffd`)
	return strings.Count(decoded, replacement) > literal+escaped
}

// QueryID returns a function for Sender.RequestID that takes the ID from a query parameter. A missing, empty or
// repeated parameter is an error.
func QueryID(name string) func(*http.Request, []byte) (string, error) {
	return func(r *http.Request, _ []byte) (string, error) {
		values := r.URL.Query()[name]
		if err := requireOneValue(name+" query parameter", values); err != nil {
			return "", err
		}
		return values[0], nil
	}
}

// requireOneValue returns an idError unless values holds a single non-empty value. label names the header or parameter.
func requireOneValue(label string, values []string) error {
	switch {
	case len(values) == 0:
		return idError("the " + label + " is missing")
	case len(values) > 1:
		return idError("the " + label + " must appear only once")
	case values[0] == "":
		return idError("the " + label + " is empty")
	}
	return nil
}

// withReceiverID appends the receiver's ID to the event ID, for a provider that sends one event to several receivers.
// If a request has no receiver ID, the result is only the event ID.
func withReceiverID(eventID, receiverID idFunc) idFunc {
	return func(header http.Header, body []byte) (string, error) {
		id, err := eventID(header, body)
		if err != nil {
			return "", err
		}
		if receiver, err := receiverID(header, body); err == nil {
			id += " " + receiver
		}
		return id, nil
	}
}
