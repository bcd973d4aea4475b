package triage_test

import (
	"context"
	"errors"
	"testing"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/backends"
)

// seedUnordered adds dead letters that lack their ordering keys.
func (a *app) seedUnordered(count int) {
	a.t.Helper()
	a.seedDeadLetters(count)
	a.exec("UPDATE idempotency_keys_inbox SET last_error = '" + store.NoOrderingKeyPrefix + "bug'")
}

func TestOnlyAnOrderedDeliveryOfTheSameEventIsARedelivery(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedUnordered(4)
		for _, message := range []inbox.Message{
			{Source: "s0", ID: "1000000", OrderingKey: "k"},
			{Source: "s1", ID: "1000001 hook", OrderingKey: "k"},
			{Source: "other", ID: "1000002", OrderingKey: "k"},
			{Source: "s0", ID: "1000003"},
		} {
			requireNoError(t, a.inbox.Add(a.db, message))
		}
		one, err := a.RecountForRetry(a.ctx, a.count(triage.Selection{Kinds: triage.DeadLetters, IDContains: "3"}))
		requireNoError(t, err)
		wantEqual(t, "the selected dead letters", one.Dead, 1)
		wantEqual(t, "the omitted dead letters", one.Redelivered, 0)

		all := triage.Selection{Kinds: triage.DeadLetters, IDContains: "100"}
		a.wantRetry(all, triage.RetryOptions{}, triage.Counts{Dead: 3, Unordered: 3})
	})
}

var errFind = errors.New("the search failed")

// storeWithFailingFind is a real store, except that it cannot find the messages of an event.
type storeWithFailingFind struct{ store.Store }

func (s storeWithFailingFind) Inbox() store.Inbox { return inboxWithFailingFind{s.Store.Inbox()} }

type inboxWithFailingFind struct{ store.Inbox }

func (inboxWithFailingFind) Find(context.Context, store.Executor, store.Key, int) ([]store.MessageSummary, error) {
	return nil, errFind
}

func TestFailedSearchForARedeliveryIsReturned(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedUnordered(1)
		keys, err := backends.New(a.Table).For(a.db.Name())
		requireNoError(t, err)
		failing := triage.New(a.db, storeWithFailingFind{keys}, a.Table, a.Retention)
		selection := triage.Selection{Kinds: triage.DeadLetters}

		_, err = failing.RecountForRetry(a.ctx, a.count(selection))
		wantEqual(t, "the error of RecountForRetry", err, errFind)
		_, err = failing.Retry(a.ctx, selection, triage.RetryOptions{})
		wantEqual(t, "the error of Retry", err, errFind)
		a.wantRetry(selection, triage.RetryOptions{}, triage.Counts{Dead: 1, Unordered: 1})
	})
}
