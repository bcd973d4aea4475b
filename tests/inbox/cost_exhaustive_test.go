//go:build exhaustive

package inbox_test

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/backends"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestMessagesDoNotPayForIdleSources(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const sources = 200
		for method, process := range map[string]func(*app){"Run": func(a *app) { a.start() }, "RunOnce": (*app).runOnce} {
			a := newApp(t, setup{})
			worker, recorder := a.recording(inbox.Config{PollInterval: time.Hour})
			for i := range sources {
				worker.Handle(fmt.Sprint("tenant ", i), storeMessage)
			}
			a.addTo("tenant 7", 30)
			process(worker)
			a.waitForOrders(30)
			polled := 0
			for _, s := range recorder.queries.all() {
				polled += strings.Count(s.query, "run_at <=")
			}
			if polled < sources || polled > 2*sources+10 {
				t.Errorf("%s polled a source %d times, want two full polls at most, and a few more", method, polled)
			}
		}
	})
}

func TestPlansDoNotDependOnStatistics(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for state, prepare := range map[string]func(*app){
			"empty": func(*app) {},
			"tiny":  func(a *app) { a.add("first") },
			"emptied": func(a *app) {
				a.exec("ALTER TABLE idempotency_keys_inbox SET (fillfactor = 10)") // The empty pages make the poll's index look expensive.
				a.addLargeBacklog(120)
				a.exec("ANALYZE idempotency_keys_inbox")
				a.exec("DELETE FROM idempotency_keys_inbox")
			},
		} {
			a := newApp(t, setup{})
			prepare(a)
			a.exec("VACUUM ANALYZE idempotency_keys_inbox")
			worker := a.another(setup{dialector: withParameter(t, "plan_cache_mode=force_generic_plan")})
			worker.limitPool(1)
			worker.Handle(jobs, storeMessage)
			worker.runOnce()
			worker.runSharedAndSingleStatements()
			a.add("a")
			worker.addOrdered("key", "z", "y")
			a.setPast("run_at", time.Minute)
			a.exec("UPDATE idempotency_keys_inbox SET run_at = run_at - interval '1 minute' WHERE event_id = 'y'") // It is held.
			worker.runOnce()
			plans := worker.cachedPlans()
			a.exec("VACUUM ANALYZE idempotency_keys_inbox")
			plans = append(plans, worker.cachedPlans()...)

			// There are two polls, five shared and three single statements for any message, and five for an ordering key.
			requireEqual(t, "plans", len(plans), 30)
			for _, plan := range plans {
				readsWholeIndex := strings.Count(plan, "Scan using") > strings.Count(plan, "Index Cond")
				if readsWholeIndex || regexp.MustCompile(`Seq Scan|Sort`).MatchString(plan) {
					t.Errorf("with the statistics of the %s table, this plan reads a whole backlog:\n%s", state, plan)
				}
			}
		}
	}, testdb.PostgreSQL)
}

// runSharedAndSingleStatements processes an external call on the pool of a, and another whose group fails.
func (a *app) runSharedAndSingleStatements() {
	a.t.Helper()
	in, err := inbox.New(a.db, inbox.Config{})
	requireNoError(a.t, err)
	caller := &app{Inbox: in, t: a.t, db: a.db}
	caller.handleCalls(nil)
	a.exec("ALTER TABLE idempotency_keys_inbox ADD CHECK (event_id <> 'alone' OR current_query() !~ 'RETURNING')")
	caller.add("shared", "alone")
	caller.runOnce()

	// RunOnce never reserves two messages together, and the failure has removed the statement for one from the cache.
	table, err := store.ParseTable("idempotency_keys")
	requireNoError(a.t, err)
	keys, err := backends.New(table).For(a.db.Name())
	requireNoError(a.t, err)
	e := store.Executor{Conn: a.limitToOneConnection(), Logger: a.db.Logger}
	for _, group := range [][]store.Reservation{{{}, {}}, {{}, {LookUpKey: true}}, {{LookUpKey: true}}} {
		_, err = keys.Inbox().(store.InboxGroups).ReserveGroup(a.t.Context(), e, group)
		requireNoError(a.t, err)
	}
}

// cachedPlans returns the plans that the only connection of a has cached for the workers' statements.
func (a *app) cachedPlans() (plans []string) {
	a.t.Helper()
	var calls []string
	requireNoError(a.t, a.db.Raw(`SELECT format('EXECUTE %I(NULL%s)', name, repeat(', NULL', cardinality(parameter_types) - 1))
		FROM pg_prepared_statements WHERE statement ~ 'idempotency_keys_inbo[x]|to_recordse[t]' AND statement !~ '^(INSERT|ALTER)'`).Scan(&calls).Error)
	for _, call := range calls {
		var lines []string
		requireNoError(a.t, a.db.Raw("EXPLAIN "+call).Scan(&lines).Error)
		plans = append(plans, strings.Join(lines, "\n"))
	}
	return plans
}
