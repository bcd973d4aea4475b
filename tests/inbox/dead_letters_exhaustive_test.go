//go:build exhaustive

package inbox_test

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestRetryAndDiscardHaveNoLimit(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		count := a.addLargeBacklog(46) // It has rows with equal times, which must not be skipped between batches.
		a.exec("UPDATE idempotency_keys_inbox SET run_at = NULL, failed_at = received_at")
		a.retry(inbox.Filter{}, count)
		a.requireCounts(count, 0)

		// More than one batch has expired, and must not hide the others.
		a.exec("UPDATE idempotency_keys_inbox SET run_at = NULL, failed_at = received_at")
		a.exec("UPDATE idempotency_keys_inbox SET safe_until = '2020-01-01 00:00:00.000000' WHERE event_id <> '45'")
		retried, err := a.Retry(t.Context(), inbox.Filter{})
		requireError(t, err, inbox.ErrExpired)
		requireEqual(t, "retried dead letters", retried, 1)

		discarded, err := a.Discard(t.Context(), inbox.Filter{})
		requireNoError(t, err)
		requireEqual(t, "discarded dead letters", discarded, count-1)
		a.requireCounts(1, 0)
	})
}
