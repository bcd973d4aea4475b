package inbox_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const frequently = 10 * time.Millisecond

func TestRunPollsForMessagesOfOtherProcesses(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{PollInterval: frequently}})
		a.Handle(jobs, storeMessage)
		stop := a.start()
		producer := a.another(setup{})
		for _, id := range []string{"a", "b"} {
			producer.add(id)
			a.waitUntilNonePending()
		}
		requireNoError(t, stop())
		a.requireOrders("a", "b")
	})
}

func TestAddWakesRun(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{PollInterval: time.Hour}})
		a.Handle(jobs, storeMessage)
		endpoint := a.Webhook(webhook.GitHub(secret), storeEvent)
		a.start()
		for _, add := range []func(){
			func() { a.add("first") },
			func() { a.add("second") },
			func() { deliver(t, endpoint, gitHubRequest(t, "webhook", "{}")) },
			func() {
				requireNoError(t, a.db.Transaction(func(tx *gorm.DB) error { return a.Add(tx, job("transaction")) }))
			},
			func() {
				_, err := idempotency.Do(a.db, "shop", "1", nil, func(tx *gorm.DB) error { return a.Add(tx, job("handler")) })
				requireNoError(t, err)
			},
		} {
			add()
			a.waitUntilNonePending()
		}
		a.requireOrders("first", "second", "webhook", "transaction", "handler")
	})
}

func TestRunWorksThroughABacklogWithoutWaitingForAPoll(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		producer := newApp(t, setup{})
		ids := producer.addBacklog(30)
		a := producer.another(setup{inbox: inbox.Config{Workers: 2, PollInterval: time.Hour}})
		a.Handle(jobs, storeMessage)
		a.start()
		a.waitUntilNonePending()
		a.requireOrders(ids...)
	})
}

func TestRunUsesAllWorkersAndNoMore(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const workers = 3
		a := newApp(t, setup{inbox: inbox.Config{Workers: workers, PollInterval: frequently}})
		running := newGate(t)
		a.HandleExternal(jobs, func(context.Context, string, inbox.Message) (func(*gorm.DB) error, error) {
			running.pass()
			return nil, nil
		})
		a.addBacklog(10)
		a.start()
		for range workers {
			receive(t, running.arrived)
		}

		// The other messages are not reserved, so another process can take them.
		other := a.another(setup{})
		other.Handle(jobs, storeMessage)
		other.runOnce()
		requireEqual(t, "orders of the other process", a.count("orders"), 10-workers)
		running.open()
		a.waitUntilNonePending()
	})
}

func TestSlowMessageDoesNotBlockOthers(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{Workers: 2, Timeout: time.Hour, PollInterval: frequently}})
		slow := newGate(t)
		a.HandleExternal("slow", func(context.Context, string, inbox.Message) (func(*gorm.DB) error, error) {
			slow.pass()
			return nil, nil
		})
		a.Handle(jobs, storeMessage)
		requireNoError(t, a.Add(a.db, inbox.Message{Source: "slow", ID: "a"}))
		a.start()
		receive(t, slow.arrived)
		ids := a.addBacklog(10)
		eventually(t, "only the slow message is pending", func() bool { return a.stats().Pending == 1 })
		a.requireOrders(ids...)
	})
}

func TestCompetingWorkersRunEachMessageOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		eager := setup{inbox: inbox.Config{Workers: 2, PollInterval: frequently}}
		first := newApp(t, eager)
		ids := first.addBacklog(30)
		var calls atomic.Int64
		for _, a := range []*app{first, first.another(eager), first.another(eager)} {
			// The key does not keep external calls of different processes apart. Only the reservation does.
			a.HandleExternal(jobs, func(_ context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
				calls.Add(1)
				return func(tx *gorm.DB) error { return storeMessage(tx, m) }, nil
			})
			a.start()
		}
		first.waitUntilNonePending()
		first.requireOrders(ids...)
		requireEqual(t, "external calls", calls.Load(), int64(len(ids)))
	})
}

func TestShutdownFinishesRunningHandlers(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{Workers: 1}})
		running := newGate(t)
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			running.pass()
			return errors.Join(tx.Statement.Context.Err(), storeMessage(tx, m))
		})
		a.add("running", "waiting")
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		result := inBackground(func() error { return a.Run(ctx) })
		receive(t, running.arrived)

		cancel()
		select {
		case err := <-result:
			t.Fatalf("Run returned %v while a handler was running", err)
		case <-time.After(50 * time.Millisecond):
		}
		running.open()
		requireNoError(t, receive(t, result))
		a.requireOrders("running")

		a.runOnce() // The other message is still due.
		a.requireOrders("running", "waiting")
	})
}

func TestShutdownDoesNotWaitForAStuckHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{MaxAttempts: 1000, Backoff: constantBackoff(0), Timeout: shortTimeout}})
		stuck := newGate(t)
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			defer stuck.pass()
			return storeMessage(tx, m)
		})
		a.add("a")
		stop := a.start()
		receive(t, stuck.arrived)
		requireNoError(t, stop())
		a.requireOrders()
		a.requireCounts(1, 0)
	})
}

func TestCancelledContextStartsNoHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.Handle(jobs, storeMessage)
		a.add("a")
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		requireNoError(t, a.Run(ctx))
		requireError(t, a.RunOnce(ctx), context.Canceled)
		a.requireOrders()
		a.runOnce()
		a.requireOrders("a")
	})
}

func TestRunReportsAMissingTableOnceAndRecovers(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newAppWithoutTable(t, setup{inbox: inbox.Config{PollInterval: time.Millisecond}})
		a.Handle(jobs, storeMessage)
		a.start()
		eventually(t, "the error is logged", func() bool { return strings.Contains(a.log.String(), "--inbox") })

		other := a.another(setup{})
		other.migrate()
		other.add("a")
		other.waitUntilNonePending()
		other.requireOrders("a")
		requireEqual(t, "logged errors", strings.Count(a.log.String(), "migrate up --inbox"), 1)
	})
}

// statement is a query with its arguments.
type statement struct {
	query string
	args  []any
}

// queryRecorder is a connector that records the queries of its connections.
type queryRecorder struct {
	driver  driver.Driver
	dsn     string
	queries list[statement]
}

func (r *queryRecorder) Driver() driver.Driver { return r.driver }

func (r *queryRecorder) Connect(context.Context) (driver.Conn, error) {
	conn, err := r.driver.Open(r.dsn)
	if err != nil {
		return nil, err
	}
	return recordedConn{contextConn: conn.(contextConn), queries: &r.queries}, nil
}

type contextConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ExecerContext
	driver.QueryerContext
}

type recordedConn struct {
	contextConn

	queries *list[statement]
}

func (c recordedConn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	recorded := statement{query: query}
	for _, arg := range args {
		recorded.args = append(recorded.args, arg.Value)
	}
	c.queries.add(recorded)
	return c.contextConn.QueryContext(ctx, query, args)
}

// explain returns the plan of a statement as text.
func explain(t *testing.T, pool *sql.DB, s statement) (plan string) {
	t.Helper()
	prefix := "EXPLAIN "
	if testdb.Of(t).Has(testdb.SQLite) {
		prefix = "EXPLAIN QUERY PLAN "
	}
	query := s.query[strings.Index(s.query, "SELECT"):] // MariaDB cannot explain the SET STATEMENT before it.
	rows, err := pool.Query(prefix+query, s.args...)
	requireNoError(t, err)
	defer rows.Close()
	columns, err := rows.Columns()
	requireNoError(t, err)
	for rows.Next() {
		values := make([]any, len(columns))
		for i := range values {
			values[i] = new(sql.RawBytes)
		}
		requireNoError(t, rows.Scan(values...))
		for _, value := range values {
			plan += string(*value.(*sql.RawBytes)) + " "
		}
		plan += "\n"
	}
	requireNoError(t, rows.Err())
	return plan
}

// A backlog builds up faster than the server refreshes its statistics, so the test does not analyze the table.
func TestPollDoesNotScanOrSortTheBacklog(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		pool, err := a.db.DB()
		requireNoError(t, err)
		recorder := &queryRecorder{driver: pool.Driver(), dsn: a.dsn}
		worker := a.another(setup{dialector: func(string) gorm.Dialector { return testdb.Of(t).PoolDialector(sql.OpenDB(recorder)) }})
		worker.Handle(jobs, storeMessage)
		worker.Handle("other", storeMessage)
		worker.runOnce()
		queries := recorder.queries.all()
		poll := queries[len(queries)-1]
		requireContains(t, poll.query, "run_at <=")

		a.addLargeBacklog(70)
		readsAllRows := regexp.MustCompile(`Seq Scan|Bitmap|Sort|filesort|TEMP B-TREE|SCAN idempotency_keys_inbox`)
		if plan := explain(t, pool, poll); readsAllRows.MatchString(plan) || !strings.Contains(plan, "due") {
			t.Errorf("the cost of a poll grows with the backlog:\n%s", plan)
		}
	})
}

// A connection caches its plans while the table is idle, and still uses them when a backlog arrives.
func TestEmptiedTableIsStillReadThroughItsIndexes(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.addLargeBacklog(40)
		a.exec("DELETE FROM idempotency_keys_inbox")
		a.exec("VACUUM ANALYZE idempotency_keys_inbox")
		var plan []string
		requireNoError(t, a.db.Raw("EXPLAIN SELECT body FROM idempotency_keys_inbox WHERE event_id = 'a' AND source = 'b'").Scan(&plan).Error)
		requireContains(t, plan[0], "Index Scan")
	}, testdb.PostgreSQL)
}
