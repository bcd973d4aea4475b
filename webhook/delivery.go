package webhook

import (
	"context"
	"errors"
	"slices"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/callopt"
	"github.com/gorm-idempotency/idempotency/internal/verdict"
)

// delivery is a webhook event or API request, together with its idempotency key.
type delivery struct {
	source string
	id     string

	// earlierIDs are the IDs under which an earlier version of the application may have stored the event. One that is
	// invalid or equal to id is ignored.
	earlierIDs []string

	// earlierIDShared is true if events with different payloads can have the same earlier ID.
	earlierIDShared bool

	// body is what the handler reads.
	body []byte

	// payload is the part of the request that must be equal between duplicates.
	payload []byte

	// redacted is true if the provider removed data from the payload, so that it cannot match the original's digest.
	redacted bool

	// handlerRunsOnce prevents a retry once the handler has run. Some routers advance past a handler when they call it,
	// and would run nothing the second time.
	handlerRunsOnce bool

	opts []idempotency.Option
}

// txFunc handles a delivery inside its transaction.
type txFunc func(tx *gorm.DB) error

// deliverFunc processes a delivery on behalf of the request that ctx belongs to. It is withRetry or withGrace.
type deliverFunc func(ctx context.Context, db *gorm.DB, d delivery, handle txFunc) (*idempotency.Result, error)

// event returns the fields that identify the delivery in logs and observations.
func (d delivery) event() Event {
	return Event{Source: d.source, ID: d.id}
}

// do claims the delivery's key and runs handle, like [idempotency.Do]. If the event is already stored under an earlier
// ID, do skips handle, copies that response to the new key, and returns it.
func (d delivery) do(db *gorm.DB, handle txFunc) (*idempotency.Result, error) {
	var handlerErr error
	result, err := idempotency.Do(db, d.source, d.id, d.payload, func(tx *gorm.DB) error {
		handlerErr = handle(tx)
		return handlerErr
	}, d.options()...)
	err = verdict.Readable(err)

	// A mismatch can also come from the handler instead of this key.
	keyMismatch := errors.Is(err, idempotency.ErrDigestMismatch) && !errors.Is(verdict.Readable(handlerErr), idempotency.ErrDigestMismatch)
	if keyMismatch && d.redacted {
		return replayUnchecked(db, d.source, d.id)
	}
	return result, err
}

// options returns the delivery's options, and one for the earlier IDs that can have a key.
func (d delivery) options() []idempotency.Option {
	earlier := callopt.Earlier{Shared: d.earlierIDShared}
	for _, id := range d.earlierIDs {
		if id != d.id && idempotency.ValidateKey(d.source, id) == nil {
			earlier.IDs = append(earlier.IDs, id)
		}
	}
	var option idempotency.Option
	callopt.Set(&option, func(settings *callopt.Settings) { settings.Earlier = earlier })
	return append(slices.Clip(d.opts), option)
}
