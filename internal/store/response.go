package store

import "errors"

// ErrResponseTooLarge means that a response exceeds a limit of the plugin or the server. The root package exports it.
var ErrResponseTooLarge = errors.New("idempotency: response too large to store")
