package idempotencygrpc

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/gorm-idempotency/idempotency"
)

const (
	// keyName is the request metadata that carries a client's idempotency key.
	keyName = "idempotency-key"

	// source is the source under which the keys are stored.
	source = "grpc"

	// Together, these limits keep an event ID within the 1,024 bytes that it may have.
	maxNamespaceBytes = 512
	maxKeyBytes       = 255
)

var errNoCaller = errors.New("idempotencygrpc: the call has no authenticated caller: install the interceptor after authentication")

// keyError reports what is wrong with the client's key. Its text is sent to the client.
type keyError struct{ problem string }

func (e keyError) Error() string { return "the " + keyName + " metadata " + e.problem }
func (keyError) Unwrap() error   { return idempotency.ErrInvalidKey }

// eventID returns the ID under which a call is stored. keys are the values of its idempotency-key metadata.
func eventID(fullMethod, caller string, keys []string) (string, error) {
	if caller == "" {
		return "", errNoCaller
	}
	key, err := parseKey(keys)
	if err != nil {
		return "", err
	}
	return namespace(fullMethod, caller) + " " + key, nil
}

// namespace returns the prefix that scopes a key to its method and caller. It is unambiguous: a method starts with a
// slash and contains no space, and a quoted caller ends at its closing quotation mark. Unlike strconv.Quote,
// QuoteToASCII does not depend on the Unicode version of the Go release.
func namespace(fullMethod, caller string) string {
	prefix := fullMethod + " " + strconv.QuoteToASCII(caller)
	if len(prefix) > maxNamespaceBytes {
		return fmt.Sprintf("%x", sha256.Sum256([]byte(prefix)))
	}
	return prefix
}

func parseKey(values []string) (string, error) {
	if len(values) == 0 {
		return "", keyError{problem: "is missing: send a unique value, such as a UUID, and reuse it for retries"}
	}
	if len(values) > 1 {
		return "", keyError{problem: fmt.Sprintf("has %d values: send only one", len(values))}
	}
	key := strings.Trim(values[0], " ") // The gRPC protocol allows a proxy to do the same.
	switch {
	case key == "":
		return "", keyError{problem: "is empty"}
	case len(key) > maxKeyBytes:
		return "", keyError{problem: fmt.Sprintf("has %d bytes, and at most %d are allowed", len(key), maxKeyBytes)}
	case strings.ContainsFunc(key, func(c rune) bool { return c < ' ' || c > '~' }):
		return "", keyError{problem: "has a character that is not printable ASCII"}
	}
	return key, nil
}
