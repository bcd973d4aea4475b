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

// noKeyError describes an event that has no committed key, but is in flight or has failed.
type noKeyError struct {
	partial description
	state   string
}

func (e *noKeyError) Error() string {
	return fmt.Sprintf("event %q of source %q %s", e.partial.EventID, e.partial.Source, e.state)
}

// find returns a committed key. If the event is in flight or has only failed, the error is a [noKeyError].
func (a *application) find(db *gorm.DB, source, id string) (*idempotency.IdempotencyKey, error) {
	ctx := db.Statement.Context
	key, err := idempotency.Lookup(ctx, db, source, id)
	if !errors.Is(err, idempotency.ErrKeyNotFound) {
		return key, err
	}
	partial := description{Source: source, EventID: id}
	holder, err := a.admin.Holder(ctx, store.Key{Source: source, EventID: id})
	if err != nil {
		return nil, err
	}
	partial.Failure, err = a.failureOf(ctx, source, id)
	if err != nil {
		return nil, err
	}
	switch {
	case holder != nil:
		partial.Holder = describeHolder(holder)
		return nil, &noKeyError{partial: partial, state: "is in flight: its key is held by " + holder.Description}
	case partial.Failure != nil && partial.Failure.Reason == store.MismatchReason: // Only a stored key causes a mismatch.
		state := "was processed with an earlier payload, and its key has been deleted. A different payload was rejected "
		return nil, &noKeyError{partial: partial, state: state + partial.Failure.String()}
	case partial.Failure != nil:
		return nil, &noKeyError{partial: partial, state: "has not taken effect: it failed " + partial.Failure.String()}
	}
	others, _ := a.claimedSources(ctx, id) // This is only for a hint.
	if len(others) > 0 {
		return nil, fmt.Errorf("there is no key of event %q of source %q in %s, but these sources have one: %q", id, source, a.table, others)
	}
	unknown := fmt.Errorf("there is no key of event %q of source %q in %s: %s", id, source, a.table, a.missingKeyCauses())
	return nil, a.withFailuresNote(ctx, unknown)
}

// missingKeyCauses lists why an event may have no key, no holder and no failure.
func (a *application) missingKeyCauses() string {
	if a.admin.DetectsHolders() {
		return "it was never claimed, or its key was deleted"
	}
	return "it was never claimed, its key was deleted, or it is in flight, which this database cannot show"
}

// failureOf returns the event's failures, or nil if no delivery has failed since it was processed.
func (a *application) failureOf(ctx context.Context, source, id string) (*failure, error) {
	failures, err := a.admin.FindFailures(ctx, store.Key{Source: source, EventID: id})
	if err != nil || len(failures) == 0 {
		return nil, err
	}
	return describeFailure(failures[0]), nil
}

// claimedSources returns the sources in which an event is committed or in flight.
func (a *application) claimedSources(ctx context.Context, id string) ([]string, error) {
	return a.admin.SourcesOf(ctx, id, slices.Collect(maps.Keys(a.config.Sources)))
}

// sourcesOf returns the sources in which an event is committed, in flight or failed. It is an error if there are none.
func (a *application) sourcesOf(ctx context.Context, id string) ([]string, error) {
	sources, err := a.claimedSources(ctx, id)
	if err != nil {
		return nil, err
	}
	failures, err := a.admin.FindFailures(ctx, store.Key{EventID: id})
	if err != nil {
		return nil, err
	}
	for _, f := range failures {
		if !slices.Contains(sources, f.Key.Source) {
			sources = append(sources, f.Key.Source)
		}
	}
	if len(sources) == 0 {
		unknown := fmt.Errorf("no source has an event %q in %s: %s", id, a.table, a.missingKeyCauses())
		return nil, fmt.Errorf("%w. To search for part of an ID, run: idempotency list PART", a.withFailuresNote(ctx, unknown))
	}
	return sources, nil
}
