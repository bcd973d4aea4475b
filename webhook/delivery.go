package webhook

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/snapshot"
)

// delivery is a webhook event or API request, together with its idempotency key.
type delivery struct {
	source string
	id     string

	// earlierID is the ID under which an earlier version of the application may have stored the event. It is ignored if
	// it is empty or equal to id.
	earlierID string

	// earlierIDShared is true if events with different payloads can have the same earlierID.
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

// do claims the delivery's key and runs handle, like [idempotency.Do]. If the event is already stored under its earlier
// ID, do skips handle, copies that response to the new key, and returns it.
func (d delivery) do(db *gorm.DB, handle txFunc) (*idempotency.Result, error) {
	lookUpEarlier := d.prepareLookup(db)
	var handlerErr error
	var earlier *idempotency.Result
	result, err := idempotency.Do(db, d.source, d.id, d.payload, func(tx *gorm.DB) (err error) {
		defer func() { handlerErr = err }()
		earlier, err = lookUpEarlier(tx)
		if err != nil {
			return err
		}
		if earlier != nil {
			return idempotency.RespondRaw(tx, earlier.Status, earlier.Header, earlier.Body)
		}
		return handle(tx)
	}, d.opts...)

	// A mismatch can also come from the handler or the earlier ID instead of this key.
	keyMismatch := errors.Is(err, idempotency.ErrDigestMismatch) && !errors.Is(handlerErr, idempotency.ErrDigestMismatch)
	switch {
	case keyMismatch && d.redacted:
		return replayUnchecked(db, d.source, d.id)
	case err != nil:
		return nil, err
	case earlier != nil && !result.Replayed:
		return earlier, nil
	}
	return result, nil
}

// earlierLookup returns the response stored under the event's earlier ID, or nil if there is none. tx is the handler's.
type earlierLookup func(tx *gorm.DB) (*idempotency.Result, error)

// prepareLookup returns the lookup with which the delivery's transaction begins.
//
// At MySQL's REPEATABLE READ, a read there would take the transaction's snapshot, and the handler would read old rows even
// after a row lock. prepareLookup then makes the lookup itself, at READ COMMITTED, which also detects a delivery in flight.
// Its result still matters only if the event has no key of its own.
func (d delivery) prepareLookup(db *gorm.DB) earlierLookup {
	couldBeStored := d.earlierID != "" && len(d.earlierID) <= maxIDBytes
	if !couldBeStored || d.earlierID == d.id {
		return func(*gorm.DB) (*idempotency.Result, error) { return nil, nil }
	}
	if snapshot.TakenByFirstRead(db, d.opts) {
		earlier, err := d.findEarlier(db, &sql.TxOptions{Isolation: sql.LevelReadCommitted})
		return func(*gorm.DB) (*idempotency.Result, error) { return earlier, err }
	}
	return func(tx *gorm.DB) (*idempotency.Result, error) { return d.findEarlier(tx, nil) }
}

// findEarlier returns the response stored under the event's earlier ID, or nil if there is none. txOptions must be nil if db
// is in a transaction.
func (d delivery) findEarlier(db *gorm.DB, txOptions *sql.TxOptions) (*idempotency.Result, error) {
	// The delivery's own values of these two options are not meant for the lookup.
	opts := append(slices.Clip(d.opts), idempotency.WithBefore(nil), idempotency.WithTxOptions(txOptions))
	result, err := idempotency.Replay(db, d.source, d.earlierID, d.payload, opts...)
	switch {
	case err == nil:
		return result, nil
	case errors.Is(err, idempotency.ErrKeyNotFound):
		return nil, nil
	case d.earlierIDShared && errors.Is(err, idempotency.ErrDigestMismatch):
		return nil, nil // The key belongs to a different event.
	case errors.Is(err, idempotency.ErrInFlight):
		return nil, errEarlierInFlight
	}
	return nil, err
}
