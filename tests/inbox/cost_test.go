package inbox_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"regexp"
	"slices"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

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

	// beforeQuery can delay or fail a query, and beforeExec the other statements. They may be nil.
	beforeQuery func(statement) error
	beforeExec  func(query string) error
}

func (r *queryRecorder) Driver() driver.Driver { return r.driver }

func (r *queryRecorder) Connect(context.Context) (driver.Conn, error) {
	conn, err := r.driver.Open(r.dsn)
	if err != nil {
		return nil, err
	}
	return recordedConn{contextConn: conn.(contextConn), recorder: r}, nil
}

type contextConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ExecerContext
	driver.QueryerContext
}

type recordedConn struct {
	contextConn

	recorder *queryRecorder
}

func (c recordedConn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	if c.recorder.beforeExec != nil {
		if err := c.recorder.beforeExec(query); err != nil {
			return nil, err
		}
	}
	return c.contextConn.ExecContext(ctx, query, args)
}

func (c recordedConn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	recorded := statement{query: query}
	for _, arg := range args {
		recorded.args = append(recorded.args, arg.Value)
	}
	c.recorder.queries.add(recorded)
	if c.recorder.beforeQuery != nil {
		if err := c.recorder.beforeQuery(recorded); err != nil {
			return nil, err
		}
	}
	return c.contextConn.QueryContext(ctx, query, args)
}

// explain returns the plan of a statement as text.
func explain(t *testing.T, pool *sql.DB, s statement) (plan string) {
	t.Helper()
	prefix := "EXPLAIN "
	if testdb.Of(t).Has(testdb.SQLite) {
		prefix = "EXPLAIN QUERY PLAN "
	}
	if testdb.Of(t).Has(testdb.MySQL) {
		prefix = "EXPLAIN FORMAT=TRADITIONAL " // MySQL 9 prints a tree by default.
	}
	query := s.query[regexp.MustCompile(`WITH|SELECT`).FindStringIndex(s.query)[0]:] // MariaDB cannot explain the SET STATEMENT before it.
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
		worker, recorder := a.recording(inbox.Config{})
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

func TestQueriesOfAnOrderingKeyDoNotReadItsBacklog(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		pool, err := a.db.DB()
		requireNoError(t, err)
		worker, recorder := a.recording(inbox.Config{})
		worker.Handle(jobs, storeMessage)
		requireNoError(t, worker.Add(worker.db, orderedJob("key", "a")))
		worker.runOnce()

		a.addLargeBacklog(70)
		a.exec("UPDATE idempotency_keys_inbox SET ordering_key = 'key', ordering_position = 1")
		readsAllRows := regexp.MustCompile(`Seq Scan|Sort|filesort|TEMP B-TREE|SCAN idempotency_keys_inbox`)
		for marker, index := range map[string]string{"ORDER BY ordering_position, event_id": "order", "AND running": "running"} {
			queries := recorder.queries.all()
			query := queries[slices.IndexFunc(queries, func(s statement) bool { return strings.Contains(s.query, marker) })]
			usesIndex := regexp.MustCompile(`inbox_` + index + `|(ref|range) ` + index)
			if plan := explain(t, pool, query); readsAllRows.MatchString(plan) || !usesIndex.MatchString(plan) {
				t.Errorf("the cost of this query grows with the backlog:\n%s\n%s", query.query, plan)
			}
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

// recording returns a second process whose queries are recorded.
func (a *app) recording(config inbox.Config) (*app, *queryRecorder) {
	a.t.Helper()
	pool, err := a.db.DB()
	requireNoError(a.t, err)
	recorder := &queryRecorder{driver: pool.Driver(), dsn: a.dsn}
	dialector := func(string) gorm.Dialector { return testdb.Of(a.t).PoolDialector(sql.OpenDB(recorder)) }
	return a.another(setup{inbox: config, dialector: dialector}), recorder
}

func TestUnrelatedMessagesDoNotConflictAtSerializable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		s := immediateRetries()
		s.plugin = idempotency.Config{Isolation: sql.LevelSerializable}
		a := newApp(t, s)
		together := newGate(t)
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			together.pass()
			return storeMessage(tx, m)
		})
		a.addBacklog(4)
		a.exec("ANALYZE idempotency_keys_inbox")
		a.start()
		for range 4 {
			receive(t, together.arrived)
		}
		together.open()
		a.waitForOrders(4)
		requireEqual(t, "repeated handlers", len(together.arrived), 0)
	}, testdb.PostgreSQL)
}

func TestFailedPreallocationOnlyLogsAWarning(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.exec("ALTER TABLE idempotency_keys_inbox ADD CHECK (source <> '')")
		a.Handle(jobs, storeMessage)
		a.add("a", "b")
		a.runOnce()
		a.requireOrders("a", "b")
		a.requireLogged("preallocate the table", 1)
	}, testdb.PostgreSQL)
}
