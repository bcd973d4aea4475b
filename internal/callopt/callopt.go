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

	// Earlier has valid IDs under which the event may have been stored before. The call writes to its elements.
	Earlier []Lookup

	// Group lets concurrent deliveries of the inbox share one lookup and one commit.
	Group delivery.Group
}

// Lookup asks a call for another key of its source. If the first plain read of its transaction would take the snapshot for all
// later ones, the call makes the lookup just before its claim, and sets Done. Otherwise the handler can call Replay itself.
type Lookup struct {
	ID   string
	Done bool

	// These fields have what Replay would have returned.
	Response  store.Response
	ClaimedAt time.Time
	Err       error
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
