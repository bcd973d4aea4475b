// Package endpointkey has what a webhook endpoint adds to its keys: marks that identify the endpoint, and a retention that
// covers its provider's resends. Applications have no option for either.
//
// The package imports only GORM and the standard library.
package endpointkey

import (
	"errors"
	"time"

	"gorm.io/gorm"
)

// Settings apply to the key of one call.
type Settings struct {
	// Marks are stored with a new key. The call fails instead of replaying a key that has only other marks.
	Marks Marks

	// Horizon is how long the provider can deliver the event again. It extends the default retention.
	Horizon time.Duration
}

// ErrForeignEvent means that a worker has none of the secrets of the endpoint that stored an event.
var ErrForeignEvent = errors.New("an endpoint with other secrets has received the event, so this handler has not run; " +
	"if it does the same work, or the secret was replaced, set Sender.ShareKeys; otherwise give each endpoint its own Sender.Source")

// The root package assigns these variables.
var (
	// WithSettings returns an option of idempotency.Do. Its type is func(Settings) idempotency.Option.
	WithSettings any

	// Retention returns how long the plugin of db keeps the keys of a source with the given Settings.Horizon.
	Retention func(db *gorm.DB, source string, horizon time.Duration) (time.Duration, error)
)
