package triage_test

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
)

// These assignments give a seeded message its state. A failing message is due after a held one.
const (
	asHeld    = "run_at = '2090-01-01 00:00:00.000000', held_until = '2090-01-01 00:00:00.000000', failed_at = NULL, last_error = '', attempts = 0"
	asFailing = "run_at = '2091-01-01 00:00:00.000000', failed_at = received_at, last_error = 'refused', attempts = 9"
	asDead    = "run_at = NULL, failed_at = received_at"
)

// seedHeld is seedDeadLetters for held messages with the ordering key "order". Their order is the reverse of their IDs.
func (a *app) seedHeld(count int) {
	a.t.Helper()
	a.seedDeadLetters(count)
	a.exec("UPDATE idempotency_keys_inbox SET ordering_key = 'order', ordering_position = 2000000 - CAST(event_id AS DECIMAL), " + asHeld)
}

func (a *app) update(id, assignments string) {
	a.t.Helper()
	a.exec("UPDATE idempotency_keys_inbox SET " + assignments + " WHERE event_id = '" + id + "'")
}

func (a *app) listPending(selection triage.Selection) triage.Page {
	a.t.Helper()
	page, err := a.ListPending(a.ctx, selection, 50)
	requireNoError(a.t, err)
	return page
}

func (a *app) listFrom(selection triage.Selection, before triage.Cursor) triage.Page {
	a.t.Helper()
	page, err := a.List(a.ctx, selection, before, 50)
	requireNoError(a.t, err)
	return page
}

func ofKey(orderingKey string) triage.Selection {
	return triage.Selection{Kinds: everything | triage.AllPending, OrderingKey: orderingKey}
}

func TestHeldMessagesComeLastAndFormOneGroup(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedHeld(4)
		a.update("1000001", "last_error = 'refused'")
		a.update("1000002", asFailing)
		a.update("1000003", "run_at = received_at")
		wantIDs(t, a.listPending(allPending).Events[:2], "1000003", "1000002")

		groups := a.count(allPending).Groups
		for i, label := range []string{"held back", "(no failed attempt)", "refused"} {
			wantEqual(t, "the label", groups[i].Label(), label)
		}
		counted := a.count(triage.Selection{Kinds: triage.AllPending, Group: groups[0].ID})
		wantEqual(t, "the group", counted.Counts, triage.Counts{Held: 2})
		a.update("1000000", "run_at = received_at, held_until = received_at") // Its hold runs out.
		a.wantCancel(counted.Confirmed, 2, triage.Counts{})
	})
}

func TestErrorSelectsAMessageThatWasHeldAfterItsFailure(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(_ *testing.T, a *app) {
		a.seedHeld(3)
		a.update("1000001", "last_error = 'refused'")
		a.update("1000002", asFailing)
		counted := a.count(triage.Selection{Kinds: triage.Cancellable, ErrorContains: "refused"})
		wantEqual(a.t, "groups", len(counted.Groups), 2)
		wantEqual(a.t, "messages with the most frequent error", counted.Errors[0].Count, 2)
		a.wantCancel(counted.Confirmed, 2, triage.Counts{})
	})
}

func TestOrderingKeySelectsItsMessagesWithAndWithoutPositions(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedFailures(1)
		a.seedHeld(9)
		a.update("1000002", "ordering_key = 'Order'")
		a.update("1000004", "ordering_position = NULL, "+asFailing)
		a.update("1000005", "ordering_key = 'order '")
		a.update("1000006", asDead)
		a.update("1000007", "ordering_position = NULL, "+asDead)
		a.update("1000008", "ordering_position = NULL, ordering_key = 'é''', "+asDead)

		wantIDs(t, a.listPending(ofKey("order")).Events, "1000003", "1000000", "1000001", "1000004")
		wantIDs(t, a.listPending(triage.Selection{OrderingKey: "order", Source: "s0"}).Events, "1000003", "1000000")
		wantIDs(t, a.listPending(triage.Selection{OrderingKey: "order", EventID: "1000002"}).Events)
		wantIDs(t, a.listFrom(ofKey("order"), triage.Cursor{}).Events, "1000007", "1000006")
		wantIDs(t, a.listFrom(ofKey("é'"), triage.Cursor{}).Events, "1000008")
		a.update("1000008", asFailing)
		wantIDs(t, a.listPending(ofKey("é'")).Events, "1000008")
		for _, unknown := range []string{"orde", "%", "\x00", "\xff"} {
			a.wantNoMatch(ofKey(unknown))
		}

		a.update("1000004", asHeld)
		a.wantCancel(a.count(ofKey("order")).Confirmed, 4, triage.Counts{})
		a.wantDiscard(a.count(ofKey("order")).Confirmed, triage.Counts{Dead: 6})
	})
}

func (a *app) wantNoMatch(selection triage.Selection) {
	a.t.Helper()
	wantIDs(a.t, a.listPending(selection).Events)
	wantIDs(a.t, a.listFrom(selection, triage.Cursor{}).Events)
	a.wantRetry(selection, triage.RetryOptions{}, triage.Counts{})
	a.wantCancel(selection, 0, triage.Counts{})
	a.wantDiscard(selection, triage.Counts{})
}

func TestOrderingKeyIsCountedAcrossPages(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedHeld(3003)
		selection := ofKey("order")
		wantEqual(t, "the messages of all sources", a.count(selection).Held, 3003)
		selection.Source = "s1"
		wantEqual(t, "the messages of one source", a.count(selection).Held, 1001)
	})
}
