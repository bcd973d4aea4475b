package pipeline

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"net/url"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/pipehint"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

// The tests in this file make the same deliveries with and without pipelining. Each must have the same result, and take no
// more round trips.

// constructors are either this package's, or those that they replace.
type constructors struct {
	newDialector newDialector
	openDB       func(driver.Connector) *sql.DB
}

// opener is one way to open a pool.
type opener func(t *testing.T, with constructors, dsn string) gorm.Dialector

func viaDSN(_ *testing.T, with constructors, dsn string) gorm.Dialector {
	return with.newDialector(postgres.Config{DSN: dsn})
}

func viaDriverName(_ *testing.T, with constructors, dsn string) gorm.Dialector {
	return with.newDialector(postgres.Config{DriverName: "pgx", DSN: dsn})
}

func viaConnector(t *testing.T, with constructors, dsn string) gorm.Dialector {
	t.Helper()
	config, err := pgx.ParseConfig(dsn)
	must(t, err)
	return with.newDialector(postgres.Config{Conn: with.openDB(stdlib.GetConnector(*config))})
}

func viaConnector2(_ *testing.T, with constructors, dsn string) gorm.Dialector {
	return with.newDialector(postgres.Config{Conn: with.openDB(stdlib.GetConnector2(dsn, stdlib.Options2{}))})
}

func viaPgxpool(t *testing.T, with constructors, dsn string) gorm.Dialector {
	t.Helper()
	shared, err := pgxpool.New(t.Context(), dsn+"&pool_max_conns=1")
	must(t, err)
	t.Cleanup(shared.Close)
	pool := with.openDB(stdlib.GetPoolConnector(shared))
	pool.SetMaxIdleConns(0)
	return with.newDialector(postgres.Config{Conn: pool})
}

func viaQueryTracer(_ *testing.T, with constructors, dsn string) gorm.Dialector {
	trace := stdlib.OptionBeforeConnect(func(_ context.Context, config *pgx.ConnConfig) error {
		config.Tracer = &insertCounter{}
		return nil
	})
	return with.newDialector(postgres.Config{DSN: dsn, OptionOpenDB: []stdlib.OptionOpenDB{trace}})
}

func viaResetSession(_ *testing.T, with constructors, dsn string) gorm.Dialector {
	forget := stdlib.OptionResetSession(func(ctx context.Context, conn *pgx.Conn) error { return conn.DeallocateAll(ctx) })
	return with.newDialector(postgres.Config{DSN: dsn, OptionOpenDB: []stdlib.OptionOpenDB{forget}})
}

func viaWrappedConns(t *testing.T, with constructors, dsn string) gorm.Dialector {
	t.Helper()
	config, err := pgx.ParseConfig(dsn)
	must(t, err)
	connector := fakeConnector{Connector: stdlib.GetConnector(*config), driver: stdlib.GetDefaultDriver(), wrapConns: true}
	return with.newDialector(postgres.Config{Conn: with.openDB(connector)})
}

// setups has each query mode, and each way to open a pool.
var setups = map[string]struct {
	open       opener
	parameters string

	// starvesCache means that pgx must prepare BEGIN and COMMIT again and again, which can take more round trips.
	starvesCache bool
}{
	"cache_statement":          {open: viaDSN},
	"cache_describe":           {open: viaDSN, parameters: "&default_query_exec_mode=cache_describe"},
	"describe_exec":            {open: viaDriverName, parameters: "&default_query_exec_mode=describe_exec"},
	"exec":                     {open: viaConnector, parameters: "&default_query_exec_mode=exec"},
	"simple_protocol":          {open: viaDSN, parameters: "&default_query_exec_mode=simple_protocol"},
	"a small statement cache":  {open: viaDSN, parameters: "&statement_cache_capacity=3", starvesCache: true},
	"DeallocateAll":            {open: viaResetSession, starvesCache: true},
	"GetConnector2":            {open: viaConnector2},
	"pgxpool":                  {open: viaPgxpool},
	"a tracer without batches": {open: viaQueryTracer},
	"wrapped connections":      {open: viaWrappedConns},
}

// application has one connection to a new database, and records its steps.
type application struct {
	t  *testing.T
	db *gorm.DB

	// directDSN leads to the same database, without being counted.
	directDSN string

	trips atomic.Int64
	steps []step
}

type step struct {
	name   string
	result string
	trips  int64
}

func newApplication(t *testing.T, dialectorOf func(dsn string) gorm.Dialector) *application {
	t.Helper()
	app := &application{t: t, directDSN: NewDatabase(t)}
	config, err := pgx.ParseConfig(app.directDSN)
	must(t, err)
	proxy, err := faultproxy.Start(pgconn.NetworkAddress(config.Host, config.Port))
	must(t, err)
	t.Cleanup(func() { _ = proxy.Close() })
	proxy.Follow(countInto(&app.trips))

	proxied := url.URL{
		Scheme:   "postgres",
		User:     url.UserPassword(config.User, config.Password),
		Host:     "127.0.0.1:" + strconv.Itoa(int(proxy.Port())),
		Path:     config.Database,
		RawQuery: "sslmode=disable",
	}
	db, pool := openDialector(t, dialectorOf(proxied.String()))
	pool.SetMaxOpenConns(1)
	app.db = db
	return app
}

// countInto returns a plan that counts round trips.
func countInto(trips *atomic.Int64) faultproxy.Plan {
	return func(statement string) faultproxy.Fault {
		if statement != "-- ping" { // pgx pings a connection that was last taken from the pool over a second ago.
			trips.Add(1)
		}
		return faultproxy.None
	}
}

// withoutBatchContext removes the words with which an error's message says that its statement was in a batch.
var withoutBatchContext = strings.NewReplacer("error preprocessing batch (prepare): ", "", pipehint.ErrLastStatement.Error()+": ", "")

// record runs a step, and records its result and round trips.
func (a *application) record(name string, run func() any) {
	before := a.trips.Load()
	result := withoutBatchContext.Replace(fmt.Sprint(run()))
	a.steps = append(a.steps, step{name: name, result: result, trips: a.trips.Load() - before})
}

// compareInEachSetup runs use with and without pipelining, and compares the steps that it records.
func compareInEachSetup(t *testing.T, use func(app *application)) {
	t.Helper()
	testpg.Require(t)
	for name, setup := range setups {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			stepsOf := func(with constructors) []step {
				app := newApplication(t, func(dsn string) gorm.Dialector { return setup.open(t, with, dsn+setup.parameters) })
				use(app)
				return app.steps
			}
			plain := stepsOf(constructors{newDialector: postgres.New, openDB: sql.OpenDB})
			pipelined := stepsOf(constructors{newDialector: New, openDB: OpenDB})
			for i, want := range plain {
				got := pipelined[i]
				if got.result != want.result {
					t.Errorf("%s: got %q, want %q as without pipelining", got.name, got.result, want.result)
				}
				if got.trips > want.trips && !setup.starvesCache {
					t.Errorf("%s: got %d round trips, want at most the %d without pipelining", got.name, got.trips, want.trips)
				}
			}
		})
	}
}

// write sends statements, and returns what the application sees of them.
type write func(db *gorm.DB) any

// handles are the two ways in which a handler reaches its transaction. A write through the second needs a savepoint.
var handles = []struct {
	name string
	of   func(db, tx *gorm.DB) *gorm.DB
}{
	{name: "tx", of: func(_, tx *gorm.DB) *gorm.DB { return tx }},
	{name: "a store", of: func(db, tx *gorm.DB) *gorm.DB { return db.WithContext(tx.Statement.Context) }},
}

// recordWrite records two deliveries for each handle, whose handler deals with any error of the write.
func (a *application) recordWrite(name string, send write) {
	for _, handle := range handles {
		for run := range 2 {
			event := fmt.Sprintf("%s, through %s, run %d", name, handle.name, run+1)
			a.record(event, func() any {
				var seen any
				_, err := idempotency.Do(a.db, "s", event, nil, func(tx *gorm.DB) error {
					seen = send(handle.of(a.db, tx))
					return idempotency.Respond(tx, 400, nil) // Otherwise a failed write would not commit.
				})
				return []any{seen, err}
			})
		}
	}
}

func executing(query string, args ...any) write {
	return func(db *gorm.DB) any {
		result := db.Exec(query, args...)
		return []any{result.RowsAffected, describeError(result.Error)}
	}
}

func querying(query string, args ...any) write {
	return func(db *gorm.DB) any {
		var rows []map[string]any
		err := db.Raw(query, args...).Scan(&rows).Error
		return []any{rows, describeError(err)}
	}
}

func TestSameDeliveriesWithEachKindOfWrite(t *testing.T) {
	t.Parallel()
	const insert = "INSERT INTO orders (event_id) VALUES (?)"
	compareInEachSetup(t, func(app *application) {
		app.recordWrite("six writes", func(db *gorm.DB) any {
			var seen []any
			for column := range 6 {
				seen = append(seen, querying(insert+" RETURNING "+strconv.Itoa(column), "evt")(db))
			}
			return seen
		})
		app.recordWrite("Exec", executing(insert, "evt"))
		app.recordWrite("invalid UTF-8", executing(insert, "\xff"))
		app.recordWrite("a NUL", executing(insert, "\x00"))
		app.recordWrite("an argument without a value", executing(insert, failingValuer{}))
		app.recordWrite("a violation", executing(insert, nil))
		app.recordWrite("Exec without arguments", executing("UPDATE orders SET event_id = 'changed' WHERE id = 1"))
		app.recordWrite("a query without arguments", querying("UPDATE orders SET event_id = 'again' WHERE id = 1 RETURNING *"))
		app.recordWrite("two statements", executing("DELETE FROM orders WHERE id = 0; DELETE FROM orders WHERE id = 2"))
		app.recordWrite("COPY", executing("COPY orders TO STDOUT"))
		// With the simple protocol, pgx then rejects the statement that stores the response.
		app.recordWrite("another encoding", executing("SET LOCAL client_encoding = 'LATIN1'"))
		app.record("the orders", func() any { return querying("SELECT * FROM orders ORDER BY id")(app.db) })
	})
}

func TestSameDeliveriesAfterSchemaChanges(t *testing.T) {
	t.Parallel()
	compareInEachSetup(t, func(app *application) {
		must(app.t, app.db.Exec("CREATE TABLE items AS SELECT 1 AS n").Error)
		update := querying("UPDATE items SET n = ? RETURNING *", 2)
		app.recordWrite("at first", update)

		must(app.t, app.db.Exec("ALTER TABLE items ADD tags text[] DEFAULT '{a,b}'").Error)
		app.record("outside a handler", func() any { return update(app.db) })
		app.recordWrite("with an array", update)

		change := executing("UPDATE items SET n = ?", 3)
		app.recordWrite("with an integer", change)
		must(app.t, app.db.Exec("ALTER TABLE items ALTER n TYPE date USING NULL").Error)
		app.record("outside a handler again", func() any { return change(app.db) })
		app.recordWrite("with a date", change)

		must(app.t, app.db.Exec("DROP TABLE items").Error)
		app.recordWrite("without the table", update)
	})
}

func TestSameDeliveriesWithEachOutcome(t *testing.T) {
	t.Parallel()
	compareInEachSetup(t, func(app *application) {
		do := func(event string, handler func(*gorm.DB) error) func() any {
			return func() any {
				result, err := idempotency.Do(app.db, "s", event, nil, handler, idempotency.WithWait(0))
				if err != nil {
					return err
				}
				return []any{result.Replayed, result.Status, result.Header, result.Body}
			}
		}
		respond := func(tx *gorm.DB) error { return idempotency.Respond(tx, 201, "zażółć") }
		other, _ := openDialector(app.t, postgres.Open(app.directDSN))
		holder := other.Begin()
		defer holder.Rollback()
		must(app.t, deliver(holder, "held"))

		for _, run := range []string{"first", "second"} {
			app.record(run+" response", do(run, respond))
			app.record(run+" duplicate", do(run, respond))
			app.record(run+" event in flight", do("held", respond))
			app.record(run+" event without a response", do(run+" silent", func(*gorm.DB) error { return nil }))
			app.record(run+" failure", do("failing", func(*gorm.DB) error { return sql.ErrNoRows }))
			app.record(run+" batch", func() any {
				events := []idempotency.Event{{ID: run}, {ID: run + " in a batch"}}
				var fresh []idempotency.Event
				_, err := idempotency.DoBatch(app.db, "s", events, func(_ *gorm.DB, events []idempotency.Event) error {
					fresh = events
					return nil
				})
				return []any{fresh, err}
			})
		}
		must(app.t, holder.Rollback().Error)
		must(app.t, other.Exec("DROP TABLE idempotency_keys").Error)
		app.record("first event without the table", do("late", respond))
		app.record("second event without the table", do("late", respond))
	})
}
