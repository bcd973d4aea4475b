//go:build exhaustive

package main

import (
	"fmt"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

func TestLookupReportsSourceLimit(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		rows := make([]testsql.Key, store.MaxSources+1)
		for i := range rows {
			rows[i] = testsql.Key{Source: fmt.Sprintf("s%04d", i), EventID: fmt.Sprintf("evt_%04d", i), ClaimedAt: time.Now()}
		}
		testsql.Exec(t, dsn, testsql.InsertKeys(t, rows...))
		const note = `Only the first 1000 sources, up to "s0999"`
		runLookups(t, dsn, []lookupCase{
			{args: words("show", "evt_0001"), want: words("s0001", note)},
			{args: words("show", "missing"), status: 1, want: words(note), unwanted: words("has not been processed")},
			{args: words("list", "evt_0001"), want: words("s0001", note)},
			{args: words("show", "s1000", "evt_1000"), unwanted: words(note)},
			{args: words("show", "s1000", "missing"), status: 1, want: words("was not found"), unwanted: words("unknown source")},
			{args: words("show", "other", "missing"), status: 1, want: words("unknown source", "s0019 and more.")},
		})
	})
}

func TestShowFindsMessageByProviderID(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		dead := func(source, id string) seedMessage {
			return seedMessage{source: source, id: id, attempts: 1, failedAt: longAgo, err: "bug", body: "body of " + id}
		}
		seedInbox(t, dsn, dead("github", deliveryGUID+" 4711"), dead("github", "twice 1"), dead("github", "twice 2"),
			dead("shopify", "orders/paid 98880550"), dead("shop", "order 12"), dead("shop", "shared"), dead("bank", "shared"))
		found := words(`"`+deliveryGUID+` 4711" of source "github"`, "dead letter", "is stored as")
		runLookups(t, dsn, []lookupCase{
			{args: words("show", deliveryGUID), status: 1, want: found},
			{args: words("show", "github", " "+deliveryGUID+"\n"), status: 1, want: found},
			{args: words("show", deliveryGUID, "--json"), status: 1, want: words(`"state": "dead_letter"`)},
			{args: words("show", deliveryGUID, "--payload"), want: words("body of " + deliveryGUID)},
			{args: words("show", "98880550"), status: 1, want: words(`"orders/paid 98880550"`, "dead letter")},
			{args: words("show", "twice"), status: 1, want: words("show github 'twice 1'", "several events"), unwanted: words("attempts")},
			{args: words("show", "twice", "--payload"), status: 1, want: words("show --payload github 'twice 1'"), unwanted: words("body of")},
			{args: words("show", "shared"), want: words("dead letter", "dead letter", "Several sources")},
			{args: words("show", "shared", "--payload"), status: 1, want: words("show --payload bank shared"), unwanted: words("body of")},
			{args: words("show", "shop", "order"), status: 1, want: words("show shop 'order 12'", "was not found"), unwanted: words("attempts")},
			{args: words("show", "github", "missing"), status: 1, want: words("was not found"), unwanted: words("unknown source")},
			{args: words("list", "github"), want: words("pass it as --source")},
			{args: words("show", "GitHub", "missing"), status: 1, want: words(`Did you mean "github"?`)},
			{args: words("show", "bad\xffid"), status: 1, unwanted: words("SQLSTATE")},
		})
	})
}

func TestDiscardRequiresTheStoredIDAfterAnIncompleteSearch(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		seedInbox(t, dsn,
			seedMessage{source: "shopify", id: "orders/paid E1", failedAt: longAgo},
			seedMessage{source: "shopify", id: "other", failedAt: longAgo.Add(day)},
			seedMessage{source: "shopify", id: "orders/create E1", failedAt: longAgo.Add(2 * day)},
		)
		seedCopies(t, dsn, "other")
		runLookups(t, dsn, []lookupCase{
			{args: words("discard", "--yes", "shopify", "E1"), status: exitFailed, want: words("'orders/create E1'", "search was incomplete")},
			{args: words("discard", "--yes", "shopify", "orders/create E1"), want: words("1 dead letter")},
		})
	})
}

// seedCopies copies an event's messages to 10,000 other IDs, which is triage.MaxScanned.
func seedCopies(t *testing.T, dsn, id string) {
	t.Helper()
	const columns = "source, body_hash, run_at, running, attempts, pauses, received_at, safe_until, failed_at, last_error, header, body"
	const digits = "(SELECT 0 AS n UNION SELECT 1 UNION SELECT 2 UNION SELECT 3 UNION SELECT 4 " +
		"UNION SELECT 5 UNION SELECT 6 UNION SELECT 7 UNION SELECT 8 UNION SELECT 9)"
	testsql.Exec(t, dsn, fmt.Sprintf(`INSERT INTO idempotency_keys_inbox (event_id, %[1]s)
		SELECT a.n * 1000 + b.n * 100 + c.n * 10 + d.n, %[1]s
		FROM idempotency_keys_inbox, %[2]s a, %[2]s b, %[2]s c, %[2]s d WHERE event_id = '%[3]s'`, columns, digits, id))
}
