// Package callopt has the options of a call that only the library's own packages may set.
//
// It may import the packages delivery, endpointkey and store.
package callopt

import (
	"time"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/endpointkey"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Settings apply to one call.
type Settings struct {
	// Marks are stored with a webhook's key. The call fails instead of replaying a key that has only other marks.
	Marks endpointkey.Marks

	// Horizon is how long a webhook's provider can deliver the event again. It extends the default retention.
	Horizon time.Duration

	// Earlier has the IDs under which the event may have been stored before.
	Earlier Earlier

	// Message is the inbox's row of the event. It is deleted when the key commits.
	Message *store.ReceivedMessage

	// Group lets concurrent deliveries of the inbox share their statements.
	Group delivery.Group
}

// Earlier makes a call look for a new event under other IDs of its source. If it finds the event, it copies that response to its own
// key, and replays it instead of running the handler.
type Earlier struct {
	// IDs are valid, and differ from the call's own.
	IDs []string

	// Shared means that events with different payloads can have the same earlier ID, so such a key is no mismatch.
	Shared bool
}

// Option is embedded in idempotency.Option. It exports nothing, so only [Set] and [Apply] can reach it there.
type Option struct{ change func(*Settings) }

func (o *Option) self() *Option { return o }

// publicOption is *idempotency.Option.
type publicOption interface{ self() *Option }

// Set makes an idempotency.Option change a call's settings.
func Set(option publicOption, change func(*Settings)) { option.self().change = change }

// Apply changes settings as option says.
func Apply(option Option, settings *Settings) {
	if option.change != nil {
		option.change(settings)
	}
}
