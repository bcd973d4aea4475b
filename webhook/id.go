package webhook

import (
	"encoding/json"
	"fmt"
	"net/http"
)

// idFunc extracts an ID from a request. It has the signature of Sender.ID.
type idFunc = func(header http.Header, body []byte) (string, error)

// HeaderID returns a function for Sender.ID that takes the ID from a header. A missing, empty or repeated header is an
// error.
func HeaderID(name string) func(http.Header, []byte) (string, error) {
	return func(header http.Header, _ []byte) (string, error) {
		values := header.Values(name)
		if len(values) != 1 || values[0] == "" {
			return "", fmt.Errorf("the request needs one header %s", name)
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
			return "", invalidJSONError(header, body)
		}
		var text string
		if err := json.Unmarshal(fields[name], &text); err == nil && text != "" {
			return text, nil
		}
		var number json.Number
		if err := json.Unmarshal(fields[name], &number); err == nil && number != "" {
			return number.String(), nil
		}
		return "", fmt.Errorf("the body has no field %s that is a text or a number", name)
	}
}

// QueryID returns a function for Sender.RequestID that takes the ID from a query parameter. A missing, empty or
// repeated parameter is an error.
func QueryID(name string) func(*http.Request, []byte) (string, error) {
	return func(r *http.Request, _ []byte) (string, error) {
		values := r.URL.Query()[name]
		if len(values) != 1 || values[0] == "" {
			return "", fmt.Errorf("the request needs one query parameter %s", name)
		}
		return values[0], nil
	}
}

// withReceiverID appends the receiver's ID to the event's, for a provider that sends one event to several receivers. A
// request that names no receiver has only the event's ID.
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
