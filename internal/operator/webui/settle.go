package webui

import (
	"context"
	"errors"
	"net/http"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/placeholder"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// settleAction stores the key of an event. It belongs to no view, because it applies only to one whole event.
var settleAction = &action{
	Name: "settle", Label: "Settle", PastTense: "Settled", Deletes: true, subcommand: "settle", changes: triage.Discardable | triage.AllPending,
}

// settleTarget returns nil unless an event is unprocessed, and has a failure or a message.
func (p *page) settleTarget(record triage.Record) *target {
	if record.IsCommitted() || len(record.Unresolved()) == 0 || record.Key.EventID == placeholder.UnknownID {
		return nil
	}
	if !p.Actions.Enabled {
		command := p.command(settleAction.subcommand, keyArguments(record.Key.Source, record.Key.EventID)...)
		return &target{Commands: []string{command}, Setting: p.Actions.Setting}
	}
	v := failuresView
	if len(record.Messages) > 0 {
		v = message{Event: record.Messages[0]}.view()
	}
	return &target{Actions: []actionLink{settleAction.link(newFilter(v, record.Key))}}
}

// SettledDays returns how long the key of the selected event would be kept.
func (p *page) SettledDays() int64 {
	return int64(p.triage.Retention.OfSettledKeys(p.Filter.Source).Hours() / 24)
}

// settle reports an event that already has a key as missed.
func (h handler) settle(ctx context.Context, key store.Key) (actionResult, error) {
	results, err := idempotency.Settle(ctx, h.db, key.Source, key.EventID)
	switch {
	case errors.Is(err, idempotency.ErrInFlight):
		const message = "The event was not settled, because it is in flight, and may still be processed. Go back, and check it again."
		return actionResult{}, &requestError{status: http.StatusConflict, message: message}
	case errors.Is(err, idempotency.ErrInvalidKey):
		return actionResult{}, badRequest("The event cannot be settled, because its ID does not identify one event. Discard it instead.")
	case err != nil:
		return actionResult{}, err
	case results[0].Replayed:
		return actionResult{Missed: 1}, nil
	}
	return actionResult{Changed: 1}, nil
}
