package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// eventRecord is what the database knows about an event. At least one of its pointers is not nil.
type eventRecord struct {
	key store.Key

	// row is nil unless the event's key is committed.
	row *idempotency.IdempotencyKey

	// holder is nil unless the event is in flight.
	holder *store.Holder

	// failure is nil unless the event has an unresolved failure.
	failure *failure
}

func (e eventRecord) isCommitted() bool { return e.row != nil }

// state describes the event as a predicate, such as "is in flight".
func (e eventRecord) state() string {
	switch {
	case e.row != nil:
		return "was claimed at " + formatTime(e.row.ClaimedAt.UTC())
	case e.holder != nil:
		return "is in flight: its key is held by " + e.holder.Description
	case e.failure.Reason == store.MismatchReason: // Only a stored key causes a mismatch.
		return "was processed with an earlier payload, and its key has been deleted. A different payload was rejected " + e.failure.String()
	}
	return "has not been processed: it failed " + e.failure.String()
}

// requireCommitted returns an error with the event's state, unless its key is committed.
func (e eventRecord) requireCommitted() error {
	if e.row != nil {
		return nil
	}
	return fmt.Errorf("%v %s", e.key, e.state())
}

// findExact returns the events whose stored ID is key.EventID. If key.Source is empty, it checks every source.
func (a *application) findExact(db *gorm.DB, key store.Key) ([]eventRecord, error) {
	if key.Source != "" {
		return a.readEvents(db, []store.Key{key})
	}
	keys, err := a.keysWithID(db.Statement.Context, key.EventID)
	if err != nil {
		return nil, err
	}
	return a.readEvents(db, keys)
}

// keysWithID returns a key for each source in which an event ID is committed, in flight or failed.
func (a *application) keysWithID(ctx context.Context, id string) ([]store.Key, error) {
	sources, err := a.admin.SourcesOf(ctx, id, slices.Collect(maps.Keys(a.config.Sources)))
	if err != nil {
		return nil, err
	}
	failures, err := a.admin.FindFailures(ctx, store.Key{EventID: id})
	if err != nil {
		return nil, err
	}
	var keys []store.Key
	for _, source := range sources {
		keys = append(keys, store.Key{Source: source, EventID: id})
	}
	return appendFailedKeys(keys, failures), nil
}

// appendFailedKeys appends the keys of the failures that keys does not contain yet.
func appendFailedKeys(keys []store.Key, failures []store.Failure) []store.Key {
	for _, f := range failures {
		if !slices.Contains(keys, f.Key) {
			keys = append(keys, f.Key)
		}
	}
	return keys
}

// readEvents returns the record of each key that is committed, in flight or failed.
func (a *application) readEvents(db *gorm.DB, keys []store.Key) ([]eventRecord, error) {
	var events []eventRecord
	for _, key := range keys {
		event, err := a.readEvent(db, key)
		if err != nil {
			return nil, err
		}
		if event.row != nil || event.holder != nil || event.failure != nil {
			events = append(events, event)
		}
	}
	return events, nil
}

func (a *application) readEvent(db *gorm.DB, key store.Key) (eventRecord, error) {
	ctx := db.Statement.Context
	event := eventRecord{key: key}
	row, err := idempotency.Lookup(ctx, db, key.Source, key.EventID)
	switch {
	case err == nil:
		event.row = row
	case errors.Is(err, idempotency.ErrKeyNotFound):
		event.holder, err = a.admin.Holder(ctx, key)
	case errors.Is(err, idempotency.ErrInvalidKey) && key != trimKey(key):
		return event, nil // A pasted line break is invalid. The search that follows ignores it.
	}
	if err != nil {
		return eventRecord{}, err
	}
	failures, err := a.admin.FindFailures(ctx, key)
	if err != nil {
		return eventRecord{}, err
	}
	if len(failures) > 0 {
		event.failure = describeFailure(failures[0])
	}
	return event, nil
}
