package webhook

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/placeholder"
	"github.com/gorm-idempotency/idempotency/internal/snapshot"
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
	lookups := d.earlierLookups()
	var handlerErr error
	var earlier *idempotency.Result
	result, err := idempotency.Do(db, d.source, d.id, d.payload, func(tx *gorm.DB) (err error) {
		defer func() { handlerErr = err }()
		earlier, err = lookups.find(tx)
		if err != nil {
			return err
		}
		if earlier != nil {
			return idempotency.RespondRaw(tx, earlier.Status, earlier.Header, earlier.Body)
		}
		return handle(tx)
	}, lookups.addOptions(d.opts)...)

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

// earlierLookups returns a lookup for each other ID under which the event may have a key.
func (d delivery) earlierLookups() earlierLookups {
	var lookups earlierLookups
	for _, id := range d.earlierIDs {
		couldBeStored := !placeholder.Is(id) && len(id) <= maxIDBytes
		if couldBeStored && id != d.id {
			lookups = append(lookups, &earlierLookup{delivery: d, earlierID: id})
		}
	}
	return lookups
}

// earlierLookup looks a delivery up under one earlier ID, normally at the start of its transaction.
//
// At MySQL's REPEATABLE READ, a read there would take the transaction's snapshot, and the handler would read old rows even
// after a row lock. The call then makes the lookup itself, just before its claim.
type earlierLookup struct {
	delivery

	earlierID string

	// reported is true if the call has made the lookup, and has set result and err.
	reported bool
	result   *idempotency.Result
	err      error
}

var withLookup = snapshot.WithLookup.(func(id string, report func(*idempotency.Result, error)) idempotency.Option)

// report receives the result of a lookup that the call has made.
func (l *earlierLookup) report(result *idempotency.Result, err error) {
	l.reported = true
	l.result = result
	l.err = err
}

// replay is idempotency.Replay for the earlier ID.
func (l *earlierLookup) replay(tx *gorm.DB) (*idempotency.Result, error) {
	if l.reported {
		return l.result, l.err
	}
	// A call inside a transaction rejects these two options, which the delivery has already applied.
	opts := append(slices.Clip(l.opts), idempotency.WithBefore(nil), idempotency.WithTxOptions(nil))
	return idempotency.Replay(tx, l.source, l.earlierID, l.payload, opts...)
}

// find returns the response stored under the earlier ID, or nil if there is none.
func (l *earlierLookup) find(tx *gorm.DB) (*idempotency.Result, error) {
	result, err := l.replay(tx)
	switch {
	case err == nil:
		return result, nil
	case errors.Is(err, idempotency.ErrKeyNotFound):
		return nil, nil
	case l.earlierIDShared && errors.Is(err, idempotency.ErrDigestMismatch):
		return nil, nil // The key belongs to a different event.
	case errors.Is(err, idempotency.ErrInFlight):
		return nil, errEarlierInFlight
	}
	return nil, err
}

// earlierLookups are the lookups of one delivery.
type earlierLookups []*earlierLookup

// addOptions returns opts with the options that let Do make the lookups.
func (lookups earlierLookups) addOptions(opts []idempotency.Option) []idempotency.Option {
	for _, lookup := range lookups {
		opts = append(slices.Clip(opts), withLookup(lookup.earlierID, lookup.report))
	}
	return opts
}

// find returns the first response that is stored under an earlier ID, or nil if there is none.
func (lookups earlierLookups) find(tx *gorm.DB) (*idempotency.Result, error) {
	for _, lookup := range lookups {
		if result, err := lookup.find(tx); result != nil || err != nil {
			return result, err
		}
	}
	return nil, nil
}
