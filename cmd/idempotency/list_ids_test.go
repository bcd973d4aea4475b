package main

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

func TestListTellsLookAlikeIDsApart(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		for _, id := range []string{"ord 1", " ord 1", "ord 1 ", "ord  1", "ord\u00a01"} {
			testsql.Exec(t, dsn, testsql.InsertKeys(t, testsql.Key{Source: "shop", EventID: id, ClaimedAt: time.Now()}))
			testsql.Exec(t, dsn, testsql.InsertFailures(t, testsql.Failure{Source: "shop ", EventID: id, Last: time.Now(), Reason: "declined"}))
		}
		const ids = `  ord 1  |' ord 1'|'ord 1 '|'ord  1'|$'ord\302\2401'`
		runSteps(t, dsn, []step{
			{args: "list", want: ids},
			{args: "list --failed", want: ids + "|1  'shop '"},
			{args: "list --source other", want: "shop, 'shop '"},
		})
	})
}

// pagedAdmin returns its pages in order.
type pagedAdmin struct {
	store.Admin

	pages []store.KeyPage
}

func (a *pagedAdmin) ListKeys(context.Context, store.Filter) (store.KeyPage, error) {
	page := a.pages[0]
	a.pages = a.pages[1:]
	return page, nil
}

func TestContinuedSearchListsEachKeyOnce(t *testing.T) {
	t.Parallel()
	keyOf := func(id string, days int) store.KeySummary {
		return store.KeySummary{Key: store.Key{EventID: id}, ClaimedAt: daysAgo(days)}
	}
	recent := keyOf("order-1042", 1)
	older := keyOf("refund-1042", 3)
	byPrefix := keyOf("1042-a", 9)
	timedOutAt := daysAgo(4)
	a := &application{triage: triage.Triage{Admin: &pagedAdmin{pages: []store.KeyPage{
		{Keys: []store.KeySummary{recent, byPrefix}, SearchedBackTo: daysAgo(2)},
		{Keys: []store.KeySummary{older, byPrefix}, SearchedBackTo: timedOutAt},
		{Keys: []store.KeySummary{byPrefix}, SearchedBackTo: timedOutAt},
	}}}}
	page, err := a.searchKeys(t.Context(), store.Filter{EventID: "1042", Since: daysAgo(30), Limit: 10})
	var got []string
	for _, key := range page.Keys {
		got = append(got, key.Key.EventID)
	}
	if want := []string{"order-1042", "refund-1042", "1042-a"}; err != nil || !slices.Equal(got, want) {
		t.Errorf("got %q and the error %v, want %q", got, err, want)
	}
}
