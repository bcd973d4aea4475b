package webui

import (
	"context"
	"errors"
	"net/http"
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
)

// retryLastAction moves an event behind the others with its ordering key. It belongs to no view, because it applies only
// to one whole event.
var retryLastAction = &action{Name: "retry-last", Label: "Retry last", PastTense: "Moved and retried", subcommand: "retry", changes: triage.Retryable}

// offerRetryLast adds the action to a failed message that holds others back.
func (p *page) offerRetryLast(record triage.Record, m message) {
	if !record.RetryLastFrees(m.Event) {
		return
	}
	if p.Actions.Enabled {
		m.Target.Actions = slices.Insert(m.Target.Actions, 1, retryLastAction.link(newFilter(m.view(), m.Key)))
		return
	}
	arguments := slices.Concat([]string{"--last"}, keyArguments(m.Key.Source, m.Key.EventID))
	m.Target.Commands = slices.Insert(m.Target.Commands, 1, p.command(retryLastAction.subcommand, arguments...))
}

// checkRetryLast rejects a confirmation unless its filter selects a whole event that can be moved.
func (p *page) checkRetryLast(ctx context.Context) error {
	key, isWholeEvent := p.Filter.wholeEvent()
	if !isWholeEvent {
		return badRequest("Only one whole event can be retried last. Use the button on its page.")
	}
	record, err := p.triage.Load(ctx, key)
	if err != nil {
		return err
	}
	return explainRetryLast(record.CheckRetryLast())
}

func retryLast(ctx context.Context, t triage.Triage, confirmed triage.Selection, options triage.RetryOptions) (triage.Counts, error) {
	done, err := t.RetryLast(ctx, confirmed, options)
	if isRecovered := errors.Is(err, triage.ErrNotFailed) || errors.Is(err, triage.ErrNotOrdered); isRecovered {
		return triage.Counts{}, nil // The form may have been sent twice.
	}
	return done, explainRetryLast(err)
}

// explainRetryLast turns the rejection of an event into an error for the user. It returns other errors unchanged.
func explainRetryLast(err error) error {
	for _, reason := range []error{triage.ErrRunning, triage.ErrNotOrdered, triage.ErrNotFailed} {
		if errors.Is(err, reason) {
			return &requestError{status: http.StatusConflict, message: "The event cannot be retried last, because " + reason.Error() + "."}
		}
	}
	return err
}
