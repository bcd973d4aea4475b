package inbox_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func (a *app) settle(source string, ids ...string) []idempotency.BatchResult {
	a.t.Helper()
	results, err := idempotency.Settle(a.t.Context(), a.db, source, ids...)
	requireNoError(a.t, err)
	return results
}

// creditByHand is the transaction of docs/troubleshooting.md. It returns failure after its write.
func (a *app) creditByHand(source, id string, failure error) error {
	return a.db.Transaction(func(tx *gorm.DB) error {
		results, err := idempotency.Settle(a.t.Context(), tx, source, id)
		if err != nil || results[0].Replayed {
			return err
		}
		return errors.Join(createOrder(tx, id), failure)
	})
}

func (a *app) requireUnprocessed(want int64) {
	a.t.Helper()
	operator, err := triage.Of(a.db)
	requireNoError(a.t, err)
	tables, err := operator.Tables(a.t.Context())
	requireNoError(a.t, err)
	counted, err := operator.Count(a.t.Context(), triage.Selection{Kinds: tables.Kinds()}, nil)
	requireNoError(a.t, err)
	requireEqual(a.t, "failures and messages", counted.Total(), want)
}

// A payment fails because of a bug, support credits the customer, and the sender retries after the fix.
func TestSettledPaymentIsCreditedOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, singleAttempt())
		var bug error
		credit := func(tx *gorm.DB) error { return errors.Join(createOrder(tx, "handler"), bug) }
		entryPoints := map[string]func(id string, attempt int) (acknowledged bool){}
		for name, endpoint := range a.stripeEndpoints(credit) {
			entryPoints[name] = func(id string, attempt int) bool {
				defer a.runOnce()
				return serve(endpoint, stripeRequest(t, fmt.Sprintf(`{"id": %q, "attempt": %d}`, id, attempt))).Code == http.StatusOK
			}
		}
		entryPoints["consumer"] = func(id string, attempt int) bool {
			_, err := idempotency.Do(a.db, "stripe", id, fmt.Append(nil, attempt), credit)
			return idempotency.Decide(err) == idempotency.Ack
		}
		entryPoints["batch"] = func(id string, attempt int) bool {
			events := []idempotency.Event{{ID: id, Body: fmt.Append(nil, attempt)}}
			results, _ := idempotency.DoBatch(a.db, "stripe", events, func(tx *gorm.DB, _ []idempotency.Event) error { return credit(tx) })
			return idempotency.Decide(results[0].Err) == idempotency.Ack
		}

		var credited []string
		for name, send := range entryPoints {
			bug = errHandler
			send(name, 1)
			eventually(t, "the failure of "+name, func() bool {
				return a.count("idempotency_keys_inbox")+a.count("idempotency_keys_failures WHERE event_id = '"+name+"'") == 1
			})

			requireError(t, a.creditByHand("stripe", name, errRejected), errRejected)
			a.requireUnprocessed(1)
			for range 2 {
				requireNoError(t, a.creditByHand("stripe", name, nil))
			}
			a.requireUnprocessed(0)

			bug = nil
			for attempt := range 3 {
				requireEqual(t, name+" is acknowledged", send(name, attempt), true)
			}
			credited = append(credited, name)
			a.requireOrders(credited...)
			a.requireUnprocessed(0)
		}
	})
}

func TestSettleLeavesAProcessedEventUnchanged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, singleAttempt())
		a.Handle(jobs, func(tx *gorm.DB, _ inbox.Message) error { return idempotency.Respond(tx, http.StatusCreated, "first") })
		a.add("done")
		a.runOnce()
		requireNoError(t, a.Add(a.db, inbox.Message{Source: jobs, ID: "done", Body: []byte("another event with this ID")}))
		a.runOnce()

		results := a.settle(jobs, "new", "done", "new")
		requireEqual(t, "Replayed", fmt.Sprint(results[0].Replayed, results[1].Replayed, results[2].Replayed), "false true true")
		replayed, err := idempotency.Replay(a.db, jobs, "done", job("done").Body)
		requireNoError(t, err)
		requireEqual(t, "response", string(replayed.Body), `"first"`)
		requireEqual(t, "time", results[1].ClaimedAt.Equal(replayed.ClaimedAt), true)
		a.requireCounts(0, 1)
	})
}

func TestDoValueSkipsASettledEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newAppWithoutTable(t, setup{})
		a.settle(jobs, "settled")
		charge := func(db *gorm.DB) (*idempotency.Result, error) {
			_, result, err := idempotency.DoValue(db, jobs, "settled", []byte("body"), func(tx *gorm.DB) (int, error) { return 1, createOrder(tx, "x") })
			return result, err
		}
		result, err := charge(a.db)
		requireError(t, err, idempotency.ErrSkip)
		requireEqual(t, "Replayed", result.Replayed, true)
		requireEqual(t, "decision", idempotency.Decide(err), idempotency.Ack)

		// A careless handler that returns the error must not acknowledge its own event.
		_, err = idempotency.Do(a.db, jobs, "outer", nil, func(tx *gorm.DB) error {
			_, err := charge(tx)
			return err
		})
		requireEqual(t, "decision of the outer event", idempotency.Decide(err), idempotency.Retry)
		a.requireOrders()
	})
}

func TestSettleDeletesOnlyItsOwnMessagesAndReleasesTheirKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a, s := newAppWithOldBacklog(t)
		requireSettlingReleasesTheKey(a, s)
	})
}

// requireSettlingReleasesTheKey takes an app whose dead letter "z" holds back "y" and "x".
func requireSettlingReleasesTheKey(a *app, s *script) {
	a.t.Helper()
	requireNoError(a.t, a.Add(a.db, inbox.Message{Source: jobs, ID: "z", Body: []byte("second payload")}))
	requireNoError(a.t, a.Add(a.db, inbox.Message{Source: "other", ID: "z"}))
	requireNoError(a.t, a.Add(a.db, inbox.Message{Source: jobs, ID: "é\"'\\"}))
	requireError(a.t, a.creditByHand(jobs, "z", errRejected), errRejected)
	a.requireCounts(5, 1)

	a.settle(jobs, "z", "é\"'\\")
	a.requireCounts(3, 0)
	a.runOnce()
	requireList(a.t, "processed", &s.done, "y", "x")
}

// A worker sees the dead letter until the commit. Its hold would last for up to an hour.
func TestOpenSettlementKeepsTheNextMessageFromBeingHeld(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.handleWithScript(map[string]error{"z": errRejected})
		a.addOrdered("key", "z")
		a.runOnce()
		a.addOrdered("key", "y")
		a.setPast("run_at", time.Minute)
		a.exec("UPDATE idempotency_keys_inbox SET run_at = NULL WHERE event_id = 'z'")
		operator, err := triage.Of(a.db)
		requireNoError(t, err)
		dueSince := func() time.Time {
			record, err := operator.Load(t.Context(), store.Key{Source: jobs, EventID: "y"})
			requireNoError(t, err)
			return record.Messages[0].NextAttempt
		}
		seenByWorker := dueSince()
		a.settle(jobs, "z")
		requireEqual(t, "whether a hold would still match the row", dueSince().Equal(seenByWorker), false)
	})
}

func TestSettleYieldsToAnExternalCall(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) { requireSettlingYieldsToACall(newApp(t, setup{})) })
}

func requireSettlingYieldsToACall(a *app) {
	t := a.t
	g := newGate(t)
	var calls list[string]
	a.HandleExternal("mail", func(_ context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
		calls.add(m.ID)
		g.pass()
		return nil, nil
	})
	requireNoError(t, a.Add(a.db, inbox.Message{Source: "mail", ID: "running"}))
	stop := a.start()
	receive(t, g.arrived)

	results, err := idempotency.Settle(t.Context(), a.db, "mail", "before", "running", "after")
	requireError(t, err, idempotency.ErrInFlight)
	requireError(t, results[1].Err, idempotency.ErrInFlight)
	requireNoError(t, errors.Join(results[0].Err, results[2].Err))
	requireEqual(t, "failures", a.count("idempotency_keys_failures"), 0)
	g.open()

	requireNoError(t, a.Add(a.db, inbox.Message{Source: "mail", ID: "after", Body: []byte("any")}))
	eventually(t, "both messages to be deleted", func() bool { return a.count("idempotency_keys_inbox WHERE source = 'mail'") == 0 })
	requireNoError(t, stop())
	requireList(t, "calls", &calls, "running")
	requireEqual(t, "Replayed", a.settle("mail", "running")[0].Replayed, true)
}

func TestSettleSeesACallThatIsNewerThanItsSnapshot(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		err := a.db.Transaction(func(tx *gorm.DB) error {
			requireNoError(t, tx.Find(&[]order{}).Error)
			worker := a.another(setup{})
			worker.add("running")
			worker.exec("UPDATE idempotency_keys_inbox SET running = TRUE, run_at = " + a.fromNow(time.Hour))
			_, err := idempotency.Settle(t.Context(), tx, jobs, "running")
			return err
		})
		requireEqual(t, "decision", idempotency.Decide(err), idempotency.Pause)
		requireEqual(t, "keys", a.count("idempotency_keys"), 0)
	}, testdb.RowLocks)
}

func TestConcurrentSettlementsReleaseTheirKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a, s := newAppWithOldBacklog(t)
		var second <-chan error
		requireNoError(t, a.db.Transaction(func(tx *gorm.DB) error {
			_, err := idempotency.Settle(t.Context(), tx, jobs, "y")
			second = inBackground(func() error { return a.another(setup{}).creditByHand(jobs, "z", nil) })
			eventually(t, "the second call to wait", func() bool {
				return a.count("pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'") > 0
			})
			return err
		}))
		requireNoError(t, receive(t, second))
		a.runOnce()
		requireList(t, "processed", &s.done, "x")
	}, testdb.PostgreSQL)
}

// A message that Settle cannot see may be running.
func TestSettleFailsIfTheInboxIsHidden(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.add("hidden")
		role := fixture.NewRole(t, a.db)
		restricted := a.another(setup{dialector: withParameter(t, "role="+role)})
		a.exec("GRANT ALL ON idempotency_keys TO " + role)
		_, err := idempotency.Settle(t.Context(), restricted.db, jobs, "hidden")
		requireContains(t, fmt.Sprint(err), "permission denied")

		a.exec("GRANT ALL ON idempotency_keys_inbox TO " + role)
		a.exec("ALTER TABLE idempotency_keys_inbox ENABLE ROW LEVEL SECURITY")
		_, err = idempotency.Settle(t.Context(), restricted.db, jobs, "hidden")
		requireError(t, err, idempotency.ErrSchema)
		requireEqual(t, "keys", a.count("idempotency_keys"), 0)
	}, testdb.PostgreSQL)
}

func TestSettleYieldsToTheHolderOfAKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{plugin: idempotency.Config{Wait: time.Millisecond}})
		g := newGate(t)
		delivered := inBackground(func() error {
			_, err := idempotency.Do(a.another(setup{}).db, jobs, "held", nil, func(tx *gorm.DB) error {
				g.pass()
				return createOrder(tx, "handler")
			})
			return err
		})
		receive(t, g.arrived)
		_, err := idempotency.Settle(t.Context(), a.db, jobs, "held")
		requireError(t, err, idempotency.ErrInFlight)
		requireError(t, a.creditByHand(jobs, "held", nil), idempotency.ErrInFlight)
		g.open()
		requireNoError(t, receive(t, delivered))
		requireNoError(t, a.creditByHand(jobs, "held", nil))
		a.requireOrders("handler")
	}, testdb.RowLocks)
}

func TestSettleRacesWithDeliveries(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		raceSettling(newApp(t, setup{inbox: inbox.Config{Backoff: constantBackoff(0), MaxAttempts: 100}}))
	})
}

// raceSettling checks that each event is either processed or settled, and that Settle reports which.
func raceSettling(a *app) {
	t := a.t
	operator := a.another(setup{})
	a.Handle(jobs, storeMessage)
	stop := a.start()
	deliveries := []func(id string) error{
		func(id string) error { return a.Add(a.db, job(id)) },
		func(id string) error {
			_, err := idempotency.Do(a.db, jobs, id, nil, func(tx *gorm.DB) error { return createOrder(tx, id) })
			return err
		},
	}
	settlements := []func(id string) error{
		func(id string) error { return operator.creditByHand(jobs, id, nil) },
		func(id string) error {
			results, err := idempotency.Settle(t.Context(), operator.db, jobs, id)
			if err != nil || results[0].Replayed {
				return err
			}
			return untilDecided(func() error { return createOrder(operator.db, id) })
		},
	}
	var ids []string
	for n := range 40 {
		id := fmt.Sprint("race-", n)
		ids = append(ids, id)
		headStart := time.Duration(n/4-3) * 500 * time.Microsecond // Each side needs one to win some of the races.
		delivered := inBackground(func() error {
			time.Sleep(headStart)
			return untilDecided(func() error { return deliveries[n%2](id) })
		})
		time.Sleep(-headStart)
		requireNoError(t, untilDecided(func() error { return settlements[n/2%2](id) }))
		requireNoError(t, receive(t, delivered))
	}
	eventually(t, "the duplicates to be deleted", func() bool { return a.count("idempotency_keys_inbox WHERE source = 'jobs'") == 0 })
	requireNoError(t, stop())
	requireEqual(t, "writes", a.count("orders WHERE event LIKE 'race-%'"), int64(len(ids)))
	requireEqual(t, "events with a write", a.count("(SELECT DISTINCT event FROM orders WHERE event LIKE 'race-%') AS events"), int64(len(ids)))
}

func untilDecided(call func() error) error {
	for deadline := time.Now().Add(patience); ; {
		if err := call(); idempotency.Decide(err) != idempotency.Pause || time.Now().After(deadline) {
			return err
		}
	}
}

func TestCitusSettles(t *testing.T) {
	t.Parallel()
	testdb.Citus(t) // This skips the test if there is no cluster.
	for _, column := range []string{"source", "event_id"} {
		t.Run("inbox by "+column, func(t *testing.T) {
			open := func(s setup) *app {
				a := newAppOn(t, testdb.CitusSchema(t), s)
				a.migrate()
				a.exec("SELECT create_distributed_table('idempotency_keys', 'event_id', shard_count => 4)")
				a.exec("SELECT create_distributed_table('idempotency_keys_inbox', ?, shard_count => 4)", column)
				return a
			}
			a := open(setup{})
			s := a.handleWithScript(map[string]error{"z": errRejected})
			a.addOrdered("key", "z", "y", "x")
			a.runOnce()
			requireSettlingReleasesTheKey(a, s)
			requireNoError(t, idempotency.CheckSchema(t.Context(), a.db))
			requireSettlingYieldsToACall(open(setup{}))
			raceSettling(open(setup{inbox: inbox.Config{Backoff: constantBackoff(0), MaxAttempts: 100}}))
		})
	}
}

func TestInvalidIDSettlesNothing(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		for _, invalid := range []string{"", "line\n", "\xff", "null", "(no valid ID)", strings.Repeat("x", 1025)} {
			results, err := idempotency.Settle(t.Context(), a.db, jobs, "valid", invalid)
			requireError(t, err, idempotency.ErrInvalidKey)
			requireError(t, results[0].Err, idempotency.ErrInvalidKey)
		}
		_, err := idempotency.Settle(t.Context(), a.db, "", "valid")
		requireError(t, err, idempotency.ErrInvalidKey)
		_, err = idempotency.Settle(t.Context(), nil, jobs, "valid")
		requireError(t, err, idempotency.ErrUnsupported)
		requireEqual(t, "results of no IDs", len(a.settle(jobs)), 0)
		requireEqual(t, "keys", a.count("idempotency_keys"), 0)
	})
}

// Stored keys must stay settled in every later version.
func TestSettledDigestNeverChanges(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.settle(jobs, "settled")
		key, err := idempotency.Lookup(t.Context(), a.db, jobs, "settled")
		requireNoError(t, err)
		requireEqual(t, "digest", string(key.PayloadDigest), "settled:"+strings.Repeat("\x00", 32))
	})
}

func TestSettledKeyOutlastsEveryResend(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		longest := webhook.Paddle(secret).ResendHorizon + day
		for retention, want := range map[time.Duration]time.Duration{0: longest, 7 * day: longest, store.UnknownRetention: longest, 200 * day: 200 * day} {
			id := retention.String()
			a.another(setup{plugin: idempotency.Config{Retention: retention}}).settle(jobs, id)
			key, err := idempotency.Lookup(t.Context(), a.db, jobs, id)
			requireNoError(t, err)
			requireEqual(t, "retention with "+id, key.ExpiresAt.Sub(key.ClaimedAt).Round(time.Minute), want)
		}
	})
}

func TestShortRetentionDoesNotSweepASettledKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{plugin: idempotency.Config{Retention: 7 * day}})
		a.settle(jobs, "settled")
		sweeper := fixture.NewSweeper(t, a.db, idempotency.SweeperConfig{})
		a.exec("UPDATE idempotency_keys SET claimed_at = " + a.fromNow(-60*day))
		_, err := sweeper.Sweep(t.Context())
		requireNoError(t, err)
		requireEqual(t, "keys before their expiry", a.count("idempotency_keys"), 1)

		a.exec("UPDATE idempotency_keys SET expires_at = " + a.fromNow(-day))
		_, err = sweeper.Sweep(t.Context())
		requireNoError(t, err)
		requireEqual(t, "keys after their expiry", a.count("idempotency_keys"), 0)
	})
}

func TestSettleInsideAHandlerIsNoDelivery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		var observed atomic.Int64
		a := newApp(t, setup{plugin: idempotency.Config{Observe: func(context.Context, idempotency.Observation) { observed.Add(1) }}})
		a.add("superseded")
		for _, failure := range []error{errHandler, nil} {
			_, err := idempotency.Do(a.db, jobs, "outer", nil, func(tx *gorm.DB) error {
				_, err := idempotency.Settle(tx.Statement.Context, tx, jobs, "outer")
				requireError(t, err, idempotency.ErrReentrant)
				results, err := idempotency.Settle(tx.Statement.Context, a.db, jobs, "superseded")
				requireNoError(t, err)
				requireEqual(t, "result", results[0].Provisional && !results[0].Replayed, true)
				return failure
			})
			requireError(t, err, failure)
		}
		a.requireEmpty()
		requireEqual(t, "observations", observed.Load(), 2)
	})
}

// A tenant without an inbox finds that of the next schema on its search path.
func TestSettleLeavesTheInboxOfAnotherSchemaAlone(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.add("same")
		a.exec("CREATE SCHEMA tenant")
		a.exec("CREATE TABLE tenant.idempotency_keys (LIKE public.idempotency_keys INCLUDING ALL)")
		connect(t, fixture.WithParameter(a.dsn, "search_path", "tenant,public"), setup{}).settle(jobs, "same")
		a.requireCounts(1, 0)
	}, testdb.PostgreSQL)
}
