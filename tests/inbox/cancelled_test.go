package inbox_test

import (
	"testing"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestRetryOmitsCancelledMessagesUnlessTheyAreNamed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, singleAttempt())
		a.Handle(jobs, failAfterWrite)
		a.add("failed")
		a.runOnce()
		a.add("a", "b", "c")
		filter := inbox.Filter{Source: jobs}
		_, err := a.Cancel(t.Context(), filter)
		requireNoError(t, err)

		a.retry(filter, 1)
		a.requireLogged("left out 3 cancelled messages", 1)
		a.requireCounts(1, 3)

		retried, err := a.Retry(t.Context(), filter)
		requireEqual(t, "retried dead letters", retried, 0)
		requireError(t, err, idempotency.ErrInvalidConfig)
		requireContains(t, err.Error(), "set Filter.Cancelled")
		a.retry(inbox.Filter{Source: "other"}, 0)

		a.retry(inbox.Filter{ID: "a"}, 1)
		a.requireCounts(2, 2)
		filter.Cancelled = true
		a.retry(filter, 2)
		a.requireCounts(4, 0)
	})
}

// The field does not narrow a selection, so a caller who expects that would lose the other dead letters.
func TestDiscardRejectsTheFieldCancelled(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, singleAttempt())
		a.Handle(jobs, failAfterWrite)
		a.add("failed")
		a.runOnce()
		_, err := a.Discard(t.Context(), inbox.Filter{Source: jobs, Cancelled: true})
		requireError(t, err, idempotency.ErrInvalidConfig)
		a.requireCounts(0, 1)
	})
}
