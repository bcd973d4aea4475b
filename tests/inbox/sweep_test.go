package inbox_test

import (
	"context"
	"crypto/rand"
	"regexp"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// ageKeys makes every key 31 days old, which is a day past its expiry time.
func (a *app) ageKeys() {
	a.t.Helper()
	claimedAt := a.fromNow(-31 * day)
	a.exec("UPDATE idempotency_keys SET claimed_at = " + claimedAt + ", completed_at = " + claimedAt + ", expires_at = " + a.fromNow(-day))
}

func (a *app) trySweep() (idempotency.SweepReport, error) {
	a.t.Helper()
	ctx, cancel := context.WithTimeout(a.t.Context(), patience)
	defer cancel()
	sweeper, err := idempotency.NewSweeper(a.db, idempotency.SweeperConfig{})
	requireNoError(a.t, err)
	return sweeper.Sweep(ctx)
}

// sweep runs a sweep, which must delete want keys and catch up.
func (a *app) sweep(want int64) {
	a.t.Helper()
	report, err := a.trySweep()
	requireNoError(a.t, err)
	requireEqual(a.t, "deleted keys", report.Deleted, want)
	requireEqual(a.t, "whether the sweep has caught up", report.CaughtUp, true)
}

// queueDuplicate leaves the app on day 31. It processed two events on day 0, and received "queued" again on day 29.
func (a *app) queueDuplicate() {
	a.t.Helper()
	a.Handle(jobs, storeMessage)
	a.add("queued", "other")
	a.runOnce()
	a.add("queued")
	a.ageKeys()
	a.setPast("received_at", 2*day)
	a.setPast("run_at", 2*day)
	a.setPast("safe_until", -28*day)
}

func TestQueuedDuplicateIsNotReprocessedAfterASweep(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) { keepsKeyOfQueuedDuplicate(t, newApp(t, setup{})) })
}

func keepsKeyOfQueuedDuplicate(t *testing.T, a *app) {
	t.Helper()
	a.queueDuplicate()
	_, err := a.trySweep()
	requireNoError(t, err)
	a.runOnce()
	a.requireOrders("other", "queued")
	a.requireEmpty()
	a.sweep(1)
}

// An operator can release a cancelled message without Force.
func TestCancelledDuplicateIsNotReprocessedAfterASweep(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.queueDuplicate()
		_, err := a.Cancel(t.Context(), inbox.Filter{Source: jobs})
		requireNoError(t, err)
		a.sweep(1)
		a.retry(inbox.Filter{Cancelled: true}, 1)
		a.runOnce()
		a.requireOrders("other", "queued")
	})
}

// A sweep that locked messages would wait for this transaction, or skip the row and delete its key.
func TestSweepLocksNoMessage(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.queueDuplicate()
		tx := a.db.Begin()
		defer tx.Rollback()
		requireNoError(t, tx.Exec("UPDATE idempotency_keys_inbox SET attempts = 1").Error)
		a.sweep(1)
	}, testdb.Server)
}

// The statistics describe the empty table, as they do when a backlog arrives.
func TestSweepLooksUpTheMessagesOfEachKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		if testdb.Of(t).Has(testdb.PostgreSQL) {
			a.exec("VACUUM ANALYZE idempotency_keys_inbox")
		}
		a.queueDuplicate()
		sweeper, recorder := a.recording(inbox.Config{})
		sweeper.sweep(1)

		pool := a.limitToOneConnection()
		if testdb.Of(t).Has(testdb.PostgreSQL) {
			a.exec("SET enable_seqscan = off; SET enable_bitmapscan = off") // A batch begins with these settings.
		}
		looksUpEvent := regexp.MustCompile(`inbox_pkey on idempotency_keys_inbox m .*\n *Index Cond: \(\(event_id = |` +
			`DEPENDENT SUBQUERY m +ref PRIMARY PRIMARY|SEARCH m USING INDEX \S+ \(event_id=\? AND source=\?\)`)
		explained := 0
		for _, s := range recorder.queries.all() {
			if !strings.Contains(s.query, "m.event_id") {
				continue
			}
			explained++
			if plan := explain(t, pool, s); !looksUpEvent.MatchString(plan) {
				t.Errorf("the cost of a sweep grows with the backlog:\n%s", plan)
			}
		}
		requireEqual(t, "statements that read the inbox", explained, 2)
	})
}

func TestSweepFailsIfItsRoleCannotSeeTheMessages(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.queueDuplicate()
		role := "sweeper_" + strings.ToLower(rand.Text())
		a.exec("CREATE ROLE " + role)
		t.Cleanup(func() { a.exec("DROP OWNED BY " + role + "; DROP ROLE " + role) })
		a.exec("GRANT SELECT, UPDATE, DELETE ON idempotency_keys, idempotency_keys_failures TO " + role)
		sweeper := a.another(setup{dialector: withParameter(t, "role="+role)})
		requireFailure := func(want string) {
			t.Helper()
			_, err := sweeper.trySweep()
			if err == nil {
				t.Fatalf("got no error, want one with %q", want)
			}
			requireContains(t, err.Error(), want)
			requireEqual(t, "keys", a.count("idempotency_keys"), 2)
		}

		grant := `GRANT SELECT (event_id, source, safe_until) ON "idempotency_keys_inbox" TO ` + role
		requireFailure(grant)
		a.exec(grant)

		a.exec("ALTER TABLE idempotency_keys_inbox ENABLE ROW LEVEL SECURITY")
		policy := `CREATE POLICY sweeper ON "idempotency_keys_inbox" FOR SELECT TO ` + role + ` USING (true)`
		requireFailure(policy)
		a.exec(policy)
		sweeper.sweep(1)
	}, testdb.PostgreSQL)
}

func TestCitusKeepsKeysAndDeadLetters(t *testing.T) {
	t.Parallel()
	testdb.Citus(t) // This skips the test if there is no cluster.
	const local = "SELECT 1"
	keyLayouts := map[string]string{
		"local":       local,
		"distributed": "SELECT create_distributed_table('idempotency_keys', 'event_id', shard_count => 4)",
	}
	inboxLayouts := map[string]string{
		"local":       local,
		"by source":   "SELECT create_distributed_table('idempotency_keys_inbox', 'source', shard_count => 4)",
		"by event_id": "SELECT create_distributed_table('idempotency_keys_inbox', 'event_id', shard_count => 4)",
	}
	for keys, distributeKeys := range keyLayouts {
		for messages, distributeInbox := range inboxLayouts {
			t.Run("keys "+keys+", inbox "+messages, func(t *testing.T) {
				open := func() *app {
					a := newAppOn(t, testdb.CitusSchema(t), singleAttempt())
					a.migrate()
					a.exec(distributeKeys)
					a.exec(distributeInbox)
					return a
				}
				keepsKeyOfQueuedDuplicate(t, open())
				keepsDifferentPayload(t, open())
			})
		}
	}
}
