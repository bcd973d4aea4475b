package webhook

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/callopt"
	"github.com/gorm-idempotency/idempotency/internal/placeholder"
)

// delivery is a webhook event or API request, together with its idempotency key.
type delivery struct {
	source string
	id     string

	// earlierIDs are the IDs under which an earlier version of the application may have stored the event. One that is
	// empty, a placeholder or equal to id is ignored.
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

// errEarlierInFlight means that an earlier version of the application is processing the event.
var errEarlierInFlight = fmt.Errorf("%w under its earlier ID", idempotency.ErrInFlight)

// event returns the fields that identify the delivery in logs and observations.
func (d delivery) event() Event {
	return Event{Source: d.source, ID: d.id}
}

// do claims the delivery's key and runs handle, like [idempotency.Do]. If the event is already stored under an earlier
// ID, do skips handle, copies that response to the new key, and returns it.
func (d delivery) do(db *gorm.DB, handle txFunc) (*idempotency.Result, error) {
	opts := d.opts
	keys := d.earlierKeys()
	if keys != nil {
		opts = keys.options()
	}
	var handlerErr error
	var earlier *idempotency.Result
	result, err := idempotency.Do(db, d.source, d.id, d.payload, func(tx *gorm.DB) (err error) {
		defer func() { handlerErr = err }()
		if keys != nil {
			if earlier, err = keys.find(tx); err != nil {
				return err
			}
		}
		if earlier != nil {
			return idempotency.RespondRaw(tx, earlier.Status, earlier.Header, earlier.Body)
		}
		return handle(tx)
	}, opts...)

	// A mismatch can also come from the handler or the earlier ID instead of this key.
	keyMismatch := errors.Is(err, idempotency.ErrDigestMismatch) && !errors.Is(handlerErr, idempotency.ErrDigestMismatch)
	switch {
	case keyMismatch && d.redacted:
		return replayUnchecked(db, d.source, d.id)
	case err != nil:
		return nil, err
	case earlier != nil && !result.Replayed:
		earlier.Provisional = result.Provisional // The lookup may have joined the delivery's own transaction.
		return earlier, nil
	}
	return result, nil
}

// earlierKeys looks a delivery up under its earlier IDs.
type earlierKeys struct {
	delivery

	lookups []callopt.Lookup
}

// earlierKeys returns nil unless the event may have a key under another ID.
func (d delivery) earlierKeys() *earlierKeys {
	var lookups []callopt.Lookup
	for _, id := range d.earlierIDs {
		couldBeStored := !placeholder.Is(id) && len(id) <= maxIDBytes
		if couldBeStored && id != d.id {
			lookups = append(lookups, callopt.Lookup{ID: id})
		}
	}
	if len(lookups) == 0 {
		return nil
	}
	return &earlierKeys{delivery: d, lookups: lookups}
}

// options returns the delivery's options, and one that lets Do make the lookups. Those end before an invalid ID, which Replay
// reports without a statement.
func (e *earlierKeys) options() []idempotency.Option {
	end := slices.IndexFunc(e.lookups, func(lookup callopt.Lookup) bool { return idempotency.ValidateKey(e.source, lookup.ID) != nil })
	if end < 0 {
		end = len(e.lookups)
	}
	var option idempotency.Option
	callopt.Set(&option, func(settings *callopt.Settings) { settings.Earlier = e.lookups[:end] })
	return append(slices.Clip(e.opts), option)
}

// find returns the first response that is stored under an earlier ID, or nil if there is none.
func (e *earlierKeys) find(tx *gorm.DB) (*idempotency.Result, error) {
	for _, lookup := range e.lookups {
		result, err := e.replay(tx, lookup)
		belongsToOtherEvent := e.earlierIDShared && errors.Is(err, idempotency.ErrDigestMismatch)
		switch {
		case errors.Is(err, idempotency.ErrKeyNotFound), belongsToOtherEvent:
			continue
		case errors.Is(err, idempotency.ErrInFlight):
			return nil, errEarlierInFlight
		}
		return result, err
	}
	return nil, nil
}

// replay is idempotency.Replay for an earlier ID, at the start of the delivery's transaction.
//
// At MySQL's REPEATABLE READ, a read there would take the transaction's snapshot, and the handler would read old rows even
// after a row lock. The call has then made the lookup itself, just before its claim.
func (e *earlierKeys) replay(tx *gorm.DB, lookup callopt.Lookup) (*idempotency.Result, error) {
	if !lookup.Done {
		// A call inside a transaction rejects these two options, which the delivery has already applied.
		opts := append(slices.Clip(e.opts), idempotency.WithBefore(nil), idempotency.WithTxOptions(nil))
		return idempotency.Replay(tx, e.source, lookup.ID, e.payload, opts...)
	}
	if lookup.Err != nil {
		return nil, lookup.Err
	}
	stored := lookup.Response
	return &idempotency.Result{Replayed: true, Status: stored.Status, Header: stored.Header, Body: stored.Body, ClaimedAt: lookup.ClaimedAt}, nil
}
