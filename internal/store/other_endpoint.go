package store

import (
	"errors"
	"fmt"
)

// ErrOtherEndpoint means that a webhook's key was stored by another endpoint with the same source. A retry can succeed after
// a deployment.
var ErrOtherEndpoint = errors.New(OtherEndpointReason)

// OtherEndpointError is [ErrOtherEndpoint] for an event.
type OtherEndpointError struct{ Key Key }

func (e *OtherEndpointError) Error() string {
	return fmt.Sprintf("idempotency: %v: %v", e.Key, ErrOtherEndpoint)
}

func (*OtherEndpointError) Unwrap() error { return ErrOtherEndpoint }

// Reason returns the text for the list of failed events.
func (*OtherEndpointError) Reason() string { return OtherEndpointReason }
