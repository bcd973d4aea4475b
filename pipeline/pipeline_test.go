package pipeline

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"net"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/pipehint"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
)

// What the tests of the whole library show is not repeated here: .ci/run makes them pass on connections that pipeline.

type order struct {
	ID      uint
	EventID string
}

// open returns a handle that pipelines, and its pool, on a database of the test's own.
func open(t *testing.T, configure func(*pgx.ConnConfig)) (*gorm.DB, *sql.DB) {
	t.Helper()
	config, err := pgx.ParseConfig(gormtest.DSN(t))
	must(t, err)
	if configure != nil {
		configure(config)
	}
	dsn := stdlib.RegisterConnConfig(config)
	t.Cleanup(func() { stdlib.UnregisterConnConfig(dsn) })
	return use(t, New(postgres.Config{DriverName: "pgx", DSN: dsn}))
}

func use(t *testing.T, dialector gorm.Dialector) (*gorm.DB, *sql.DB) {
	t.Helper()
	db, err := gorm.Open(dialector, &gorm.Config{Logger: logger.Discard})
	must(t, err)
	pool, err := db.DB()
	must(t, err)
	t.Cleanup(func() { _ = pool.Close() })
	must(t, db.Use(idempotency.New(idempotency.Config{})))
	must(t, db.Exec(`CREATE TABLE IF NOT EXISTS orders (id bigserial PRIMARY KEY, event_id text NOT NULL)`).Error)
	return db, pool
}

// inEachMode runs a test on one connection in each of pgx's ways to send a statement, because each batches in a way of
// its own.
func inEachMode(t *testing.T, test func(t *testing.T, db *gorm.DB, pool *sql.DB)) {
	t.Helper()
	for mode := pgx.QueryExecModeCacheStatement; mode <= pgx.QueryExecModeSimpleProtocol; mode++ {
		t.Run(mode.String(), func(t *testing.T) {
			t.Parallel()
			db, pool := open(t, func(config *pgx.ConnConfig) {
				config.DefaultQueryExecMode, config.RuntimeParams["timezone"] = mode, "Asia/Kolkata"
			})
			pool.SetMaxOpenConns(1)
			test(t, db, pool)
		})
	}
}

// deliver delivers an event whose handler places an order and answers.
func deliver(db *gorm.DB, event string) error {
	_, err := idempotency.Do(db, "s", event, nil, func(tx *gorm.DB) error {
		return errors.Join(tx.Create(&order{EventID: event}).Error, idempotency.Respond(tx, 201, event))
	})
	return err
}

func requireOrders(t *testing.T, db *gorm.DB, event string, want int64) {
	t.Helper()
	var count int64
	must(t, db.Model(&order{}).Where("event_id = ?", event).Count(&count).Error)
	if count != want {
		t.Errorf("%s has %d orders, want %d", event, count, want)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// The promise: once its statements are prepared, a transaction that claims a key and stores an answer takes as many
// round trips as one without the library. But for describe_exec, which asks for a description before each batch.
func TestDeliveryTakesNoRoundTripOfItsOwn(t *testing.T) {
	t.Parallel()
	for _, mode := range []pgx.QueryExecMode{
		pgx.QueryExecModeCacheStatement, pgx.QueryExecModeCacheDescribe, pgx.QueryExecModeExec, pgx.QueryExecModeSimpleProtocol,
	} {
		t.Run(mode.String(), func(t *testing.T) {
			t.Parallel()
			var trips atomic.Int64
			db, _ := open(t, func(config *pgx.ConnConfig) {
				proxy, err := faultproxy.Start(pgconn.NetworkAddress(config.Host, config.Port))
				must(t, err)
				t.Cleanup(func() { _ = proxy.Close() })
				proxy.Follow(func(statement string) faultproxy.Fault {
					if statement != "-- ping" { // pgx pings a connection that was last taken from the pool over a second ago.
						trips.Add(1)
					}
					return faultproxy.None
				})
				config.Host, config.Port, config.TLSConfig, config.Fallbacks = "127.0.0.1", proxy.Port(), nil, nil
				config.DefaultQueryExecMode = mode
			})
			// count does something three times, so that its statements are known and prepared, and counts the last
			// time.
			count := func(do func(event string) error) (took int64) {
				for range 3 {
					before := trips.Load()
					must(t, do(fmt.Sprint(before)))
					took = trips.Load() - before
				}
				return took
			}
			writes := func(db *gorm.DB) error { // an order, its change and its end
				o := order{EventID: "three writes"}
				return errors.Join(db.Create(&o).Error, db.Model(&o).Update("event_id", "changed").Error, db.Delete(&o).Error)
			}
			handled := func(handler func(tx *gorm.DB) error) func(string) error {
				return func(event string) error { _, err := idempotency.Do(db, "s", event, nil, handler); return err }
			}
			place := func(tx *gorm.DB) error { return tx.Create(&order{}).Error }
			bare := count(func(string) error { return db.Transaction(place) })
			for name, trips := range map[string][2]int64{
				"without an answer": {count(handled(place)), bare},
				"with an answer":    {count(func(event string) error { return deliver(db, event) }), bare},
				"a duplicate":       {count(func(string) error { return deliver(db, "the same") }), 1},
				"writes of a store": {
					count(handled(func(tx *gorm.DB) error { return writes(db.WithContext(tx.Statement.Context)) })),
					count(handled(writes)),
				},
			} {
				if trips[0] != trips[1] {
					t.Errorf("%s: %d round trips, want %d", name, trips[0], trips[1])
				}
			}
		})
	}
}

// Whatever the server refuses, nothing is kept, the error says what it was, and the connection is as good as before.
func TestWhatTheServerRefusesIsUndone(t *testing.T) {
	t.Parallel()
	inEachMode(t, func(t *testing.T, db *gorm.DB, _ *sql.DB) {
		backend := func() (pid int) {
			must(t, db.Raw("SELECT pg_backend_pid()").Scan(&pid).Error)
			return pid
		}
		for _, test := range []struct{ trigger, does, want, logged string }{
			{"TRIGGER refuse BEFORE INSERT ON idempotency_keys", "RAISE 'no'", "claim key: ", "[]"},
			{"TRIGGER refuse BEFORE UPDATE ON idempotency_keys", "RAISE 'no'", "store the answer: ", "[0 failed]"},
			{"TRIGGER refuse BEFORE UPDATE ON idempotency_keys", "RETURN NULL", "deleted the claimed key or answered it", "[0 failed]"},
			{"CONSTRAINT TRIGGER refuse AFTER INSERT ON orders DEFERRABLE INITIALLY DEFERRED", "PERFORM 1 / 0", "commit: ", "[0 failed]"},
		} {
			must(t, db.Exec("CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN "+test.does+"; END $$").Error)
			must(t, db.Exec("CREATE "+test.trigger+" FOR EACH ROW EXECUTE FUNCTION refuse()").Error)
			before, answers := backend(), []string{}
			logged := db.Session(&gorm.Session{Logger: tracing{logger.Discard, func(_ context.Context, statement string, rows int64, err error) {
				if strings.HasPrefix(statement, "WITH completed") {
					answers = append(answers, fmt.Sprint(rows, map[bool]string{true: " failed"}[err != nil]))
				}
			}}})
			err := deliver(logged, test.want)
			if err == nil || !strings.Contains(err.Error(), test.want) || errors.Is(err, idempotency.ErrOutcomeUnknown) {
				t.Errorf("error %v, want %q", err, test.want)
			}
			if got := fmt.Sprint(answers); got != test.logged {
				t.Errorf("%s: the answer was logged as %s, want %s", test.want, got, test.logged)
			}
			if backend() != before {
				t.Errorf("%s: the connection was lost", test.want)
			}
			must(t, db.Exec("DROP FUNCTION refuse CASCADE").Error)
			must(t, deliver(db, test.want))
			requireOrders(t, db, test.want, 1)
		}
	})
}

// tracing is a logger that shows its statements to a function.
type tracing struct {
	logger.Interface

	trace func(ctx context.Context, statement string, rows int64, err error)
}

func (l tracing) Trace(ctx context.Context, _ time.Time, statement func() (string, int64), err error) {
	text, rows := statement()
	l.trace(ctx, text, rows, err)
}

// A pooler whose connection to the server breaks tells its client so in the place of the first answer. The server may
// have committed, and nobody must say that it did not.
func TestPoolerThatLosesTheServer(t *testing.T) {
	t.Parallel()
	for code, certain := range map[string]bool{"08P01": false, "22012": true} {
		if _, err := readEnd(refusing{err: &pgconn.PgError{Code: code}}); errors.Is(err, pipehint.ErrLastStatement) != certain {
			t.Errorf("%s: %v", code, err)
		}
	}
}

type refusing struct {
	pgx.BatchResults
	err error
}

func (r refusing) Exec() (pgconn.CommandTag, error) { return pgconn.CommandTag{}, r.err }

// What a goroutine executes that the handler left behind belongs to the transaction or fails: once COMMIT is on its way
// it would be a transaction of its own, which stays when the delivery's is rolled back.
func TestNothingFollowsTheCommit(t *testing.T) {
	t.Parallel()
	db, _ := open(t, nil)
	must(t, db.Exec(`ALTER TABLE orders ADD UNIQUE (event_id) DEFERRABLE INITIALLY DEFERRED`).Error)
	must(t, db.Create(&order{EventID: "taken"}).Error)
	for round := range 30 {
		var left sync.WaitGroup
		_, err := idempotency.Do(db, "s", fmt.Sprint(round), nil, func(tx *gorm.DB) error {
			conn, ctx := tx.Statement.ConnPool, context.WithoutCancel(tx.Statement.Context)
			left.Go(func() {
				for err := error(nil); !errors.Is(err, sql.ErrTxDone); {
					_, err = conn.ExecContext(ctx, "INSERT INTO orders (event_id) VALUES ('left behind' || random())")
				}
			})
			return errors.Join(tx.Create(&order{EventID: "taken"}).Error, idempotency.Respond(tx, 201, nil)) // COMMIT finds that it is there twice
		})
		left.Wait()
		if err == nil {
			t.Error("the commit should fail")
		}
	}
	var orders int64
	must(t, db.Model(&order{}).Count(&orders).Error)
	if orders != 1 {
		t.Errorf("%d orders are left of deliveries that were rolled back", orders-1)
	}
}

// A connection that cannot be written to any more, and a statement that the server no longer has or whose table has
// changed, cost one delivery at most, and not every one that the connection is given.
func TestWhatIsStaleIsReplaced(t *testing.T) {
	t.Parallel()
	for _, change := range []string{
		"ALTER TABLE idempotency_keys ALTER response_status TYPE integer", "DEALLOCATE ALL", "the connection breaks",
	} {
		t.Run(change, func(t *testing.T) {
			t.Parallel()
			var link atomic.Pointer[net.Conn] // the newest
			db, pool := open(t, func(config *pgx.ConnConfig) {
				dial := config.DialFunc
				config.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
					conn, err := dial(ctx, network, address)
					link.Store(&conn)
					return conn, err
				}
			})
			pool.SetMaxOpenConns(1)
			must(t, deliver(db, "evt"))
			must(t, deliver(db, "evt")) // prepares a duplicate's statements
			if change == "the connection breaks" {
				must(t, (*link.Load()).Close())
				must(t, deliver(db, "evt"))
			} else {
				must(t, db.Exec(change).Error)
				_ = deliver(db, "evt")
			}
			must(t, deliver(db, "evt"))
			must(t, deliver(db, "another"))
		})
	}
}

// A logger is given the context of the call. What it does with that is not what the library had marked.
func TestLoggerThatDeliversOnThePool(t *testing.T) {
	t.Parallel()
	db, _ := open(t, nil)
	lines := 0
	delivering := db.Session(&gorm.Session{Logger: tracing{logger.Discard, func(ctx context.Context, _ string, _ int64, _ error) {
		lines++
		must(t, deliver(db.WithContext(ctx), fmt.Sprint("line ", lines)))
	}}})
	for range 2 { // the second one is a duplicate
		must(t, deliver(delivering, "evt"))
	}
	var orders int
	must(t, db.Raw("SELECT count(*) FROM orders WHERE event_id LIKE 'line %'").Scan(&orders).Error)
	if lines < 4 || orders != lines { // a claim, an order and an answer; a look-up
		t.Errorf("%d statements were logged, with %d orders", lines, orders)
	}
}

// begin begins a transaction as the library does: BEGIN waits for the first statement.
func begin(t *testing.T, pool *sql.DB) *sql.Tx {
	t.Helper()
	tx, err := pool.BeginTx(pipehint.WithClaim(t.Context()), &sql.TxOptions{Isolation: sql.LevelReadCommitted})
	must(t, err)
	t.Cleanup(func() { _ = tx.Rollback() })
	return tx
}

// What waits goes before whatever comes first, and as long as it cannot be sent nothing runs: it would be a transaction
// of its own. A savepoint that still waits when its transaction ends is not the next one's.
func TestNothingRunsBeforeWhatWaits(t *testing.T) {
	t.Parallel()
	db, pool := open(t, nil)
	pool.SetMaxOpenConns(1)
	const insert = "INSERT INTO orders (event_id) VALUES ('evt') RETURNING id"
	execute := func(tx *sql.Tx) error { _, err := tx.Exec(insert); return err }
	savepoint := func(tx *sql.Tx) error {
		_, err := tx.ExecContext(pipehint.WithSavepoint(t.Context()), "SAVEPOINT one")
		return err
	}
	for name, first := range map[string]func(*sql.Tx) error{
		"executed": execute,
		"queried":  func(tx *sql.Tx) error { return tx.QueryRow(insert).Scan(new(int64)) },
		"prepared": func(tx *sql.Tx) error {
			prepared, err := tx.Prepare(insert)
			must(t, err)
			_, err = prepared.Exec()
			return err
		},
		"after what cannot be prepared": func(tx *sql.Tx) error {
			if tx.QueryRow("SELECT nothing").Scan(nil) == nil {
				t.Error("there is a column without a table")
			}
			return execute(tx)
		},
		"before a savepoint": func(tx *sql.Tx) error { return errors.Join(execute(tx), savepoint(tx)) },
	} {
		tx := begin(t, pool)
		must(t, first(tx))
		must(t, tx.Rollback())
		if requireOrders(t, db, "evt", 0); t.Failed() {
			t.Fatal(name)
		}
	}
	tx := begin(t, pool)
	must(t, errors.Join(execute(tx), savepoint(tx), tx.Commit()))
	requireOrders(t, db, "evt", 1)
	// While rows are read it is refused at once: the write behind it would find the connection busy.
	tx = begin(t, pool)
	must(t, execute(tx))
	rows, err := tx.Query("SELECT generate_series(1, 10000)")
	must(t, err)
	defer rows.Close()
	if savepoint(tx) == nil {
		t.Error("a savepoint waits for a busy connection")
	}
}

// What a statement returns that has travelled with a savepoint is what pgx gives database/sql.
func TestRowsAreThoseOfPgx(t *testing.T) {
	t.Parallel()
	inEachMode(t, func(t *testing.T, _ *gorm.DB, pool *sql.DB) {
		pool.SetMaxOpenConns(2)
		got := begin(t, pool)
		want, err := pool.BeginTx(t.Context(), nil) // not the library's: nothing waits
		must(t, err)
		defer func() { _ = want.Rollback() }()
		for _, value := range []string{
			"true", "1::int2", "2::int4", "3::int8", "1.1::float4", "1.1::float8", "'NaN'::float8", "1.50::numeric", "1e30::numeric", "7::oid",
			"'text'::text", "''::text", "'varying'::varchar(9)", "'c'::char(3)", "'6BA7B810-9DAD-11D1-80B4-00C04FD430C8'::uuid",
			`'{"a": 1.0}'::json`, `'{"a": 1.0}'::jsonb`, "'null'::jsonb", "'\\x00ff'::bytea", "''::bytea",
			"'2024-02-29'::date", "'infinity'::date", "'2024-02-29 12:00:00.000001'::timestamp", "'2024-02-29 12:00+00'::timestamptz",
			"'-infinity'::timestamptz", "'12:00'::time", "'1 month 2 days 3 hours'::interval", "'{1,NULL}'::int8[]", "'{a,\"b c\"}'::text[]",
			"'10.0.0.1'::inet", "'[1,5)'::int4range", "ROW(1, 'a')", "NULL::text", "NULL::int8", "NULL::uuid", "NULL::timestamptz", "NULL::bytea", "NULL",
		} {
			for range 3 { // it travels once it is known
				_, err := got.ExecContext(pipehint.WithSavepoint(t.Context()), "SAVEPOINT one")
				must(t, err)
				if got, want := returned(t, got, value), returned(t, want, value); got != want {
					t.Errorf("%s is %s, want %s", value, got, want)
				}
			}
		}
	})
}

// returned describes what an insert returns.
func returned(t *testing.T, tx *sql.Tx, value string) string {
	t.Helper()
	rows, err := tx.QueryContext(t.Context(), "INSERT INTO orders (event_id) VALUES ($1) RETURNING "+value, "evt")
	must(t, err)
	defer rows.Close()
	types, err := rows.ColumnTypes()
	must(t, err)
	var got any
	for rows.Next() {
		must(t, rows.Scan(&got))
	}
	must(t, rows.Err())
	return fmt.Sprintf("%T %#v of %s for %v in %s", got, got, types[0].DatabaseTypeName(), types[0].ScanType(), types[0].Name())
}

// A write of a store that fails undoes itself and nothing else, whether the server has refused it or never got it. One
// exception: what the server refuses to prepare has no savepoint, if the statement was known before. That delivery
// fails as a whole, and the next does not.
func TestWriteThatFailsBehindItsSavepoint(t *testing.T) {
	t.Parallel()
	inEachMode(t, func(t *testing.T, db *gorm.DB, _ *sql.DB) {
		must(t, db.Exec(`ALTER TABLE orders ADD UNIQUE (event_id)`).Error)
		must(t, db.Exec(`CREATE TABLE optional (event_id text)`).Error)
		const insert = "INSERT INTO orders (event_id) VALUES (?)"
		for _, event := range []string{"first", "second", "third", "without a table", "last"} { // a statement travels once it is known
			if event == "without a table" {
				must(t, db.Exec(`DROP TABLE optional`).Error)
			}
			_, err := idempotency.Do(db, "s", event, nil, func(tx *gorm.DB) error {
				store := db.WithContext(tx.Statement.Context)
				ended, cancel := context.WithCancel(tx.Statement.Context)
				cancel()
				must(t, store.Exec("DELETE FROM orders WHERE id = 0; DELETE FROM orders WHERE id = 0").Error)
				if first := store.Exec(insert, event); first.Error != nil || first.RowsAffected != 1 {
					t.Errorf("%d rows, %v", first.RowsAffected, first.Error)
				}
				_ = store.Exec("INSERT INTO optional VALUES (?)", event).Error
				for name, failure := range map[string]error{
					"refused":     store.Create(&order{EventID: event}).Error,
					"refused too": store.Exec(insert, event).Error,
					"not encoded": store.Exec(insert, make(chan int)).Error,
					"out of time": store.WithContext(ended).Exec(insert, "out of time").Error,
				} {
					if failure == nil {
						t.Errorf("%s: no error", name)
					}
				}
				return store.Create(&order{EventID: event + ", too"}).Error
			})
			orders := int64(1)
			if err != nil && event == "without a table" {
				orders, err = 0, nil
			}
			must(t, err)
			requireOrders(t, db, event, orders)
			requireOrders(t, db, event+", too", orders)
		}
	})
}

// connector is one whose driver is another than its connections', which perhaps are not pgx's own either.
type connector struct {
	driver.Connector
	driver    driver.Driver
	disguised bool
}

func (c connector) Driver() driver.Driver { return c.driver }

func (c connector) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := c.Connector.Connect(ctx)
	if err == nil && c.disguised {
		return struct{ *pgxConn }{conn.(*stdlib.Conn)}, nil
	}
	return conn, err
}

// A pool over a pgxpool pipelines too. Connections of another driver work as they did. So do those of a wrapper that
// loses the marks of a context: the library then commits by itself, and believes nothing but that.
func TestOtherPools(t *testing.T) {
	t.Parallel()
	shared, err := pgxpool.New(t.Context(), gormtest.DSN(t))
	must(t, err)
	t.Cleanup(shared.Close)
	pgxs := stdlib.GetConnector(*shared.Config().ConnConfig)
	for name, pool := range map[string]*sql.DB{
		"pgxpool":        OpenDB(stdlib.GetPoolConnector(shared)),
		"another driver": OpenDB(connector{pgxs, struct{ driver.Driver }{pgxs.Driver()}, true}),
		"lost marks":     sql.OpenDB(connector{pgxs, pipelining{pgxs}.Driver(), false}),
	} {
		pool.SetMaxIdleConns(0)
		db, _ := use(t, New(postgres.Config{Conn: pool}))
		if uniform(pool) {
			t.Errorf("%s: the connector may choose a schema by the caller's context, so that one tenant could share another's answer", name)
		}
		single, err := pool.Conn(t.Context())
		must(t, err)
		must(t, single.Raw(func(raw any) error {
			if _, pipelines := raw.(*conn); pipelines != (name == "pgxpool") {
				t.Errorf("%s: the connection is a %T", name, raw)
			}
			return raw.(interface{ Conn() *pgx.Conn }).Conn().Ping(t.Context()) // as on pgx's own pools
		}))
		must(t, single.Close())
		must(t, deliver(db, name))
		must(t, deliver(db, name))
		requireOrders(t, db, name, 1)
		must(t, db.Exec(`ALTER TABLE orders ADD CONSTRAINT once UNIQUE (event_id) DEFERRABLE INITIALLY DEFERRED`).Error)
		must(t, db.Exec(`DELETE FROM idempotency_keys`).Error)
		if deliver(db, name) == nil {
			t.Errorf("%s: a commit that failed is reported as done", name)
		}
		must(t, db.Exec(`ALTER TABLE orders DROP CONSTRAINT once`).Error)
		must(t, pool.Close())
	}
}

// uniform reports whether callers of the pool that wait for an event may share its answer.
func uniform(pool *sql.DB) bool {
	driver, pipelines := pool.Driver().(pipehint.Driver)
	return pipelines && driver.Uniform()
}

// Who waits for an event has its answer without a statement, on a pool that the package has opened itself. With an
// application's type around it, which may choose a schema by the context, each delivery asks the server.
func TestWhoWaitsSharesTheAnswer(t *testing.T) {
	t.Parallel()
	db, pool := use(t, Open(gormtest.DSN(t)))
	if _, hooked := open(t, nil); !uniform(pool) || uniform(hooked) { // a registered configuration of pgx may have hooks
		t.Error("want the pool of a DSN alone to be uniform")
	}
	for name, wrapped := range map[string]bool{"the package's pool": false, "another type around it": true} {
		statements := 0
		waiter := waiting{t.Context(), make(chan struct{}), new(sync.Once)}
		duplicates := db.Session(&gorm.Session{Context: waiter, Logger: tracing{logger.Discard, func(context.Context, string, int64, error) { statements++ }}})
		if wrapped {
			duplicates.Statement.ConnPool = around{duplicates.Statement.ConnPool}
		}
		duplicate := make(chan error, 1)
		_, err := idempotency.Do(db, "s", name, nil, func(*gorm.DB) error {
			go func() { duplicate <- deliver(duplicates, name) }()
			<-waiter.waits
			return nil
		})
		must(t, err)
		must(t, <-duplicate)
		if asked := statements > 0; asked != wrapped {
			t.Errorf("%s: the duplicate made %d statements", name, statements)
		}
		requireOrders(t, db, name, 0) // the duplicate's
	}
}

// around is an application's type of pool.
type around struct{ gorm.ConnPool }

// BeginTx implements gorm.TxBeginner.
func (a around) BeginTx(ctx context.Context, options *sql.TxOptions) (*sql.Tx, error) {
	return a.ConnPool.(gorm.TxBeginner).BeginTx(ctx, options)
}

// waiting is a context that tells when somebody first waits for its end, which a delivery does in the queue.
type waiting struct {
	context.Context

	waits chan struct{}
	once  *sync.Once
}

func (w waiting) Done() <-chan struct{} {
	w.once.Do(func() { close(w.waits) })
	return w.Context.Done()
}

// A connection that is closed is gone from the pool that lent it, and that pool is closed with the other.
func TestLentConnections(t *testing.T) {
	t.Parallel()
	inner, err := sql.Open("pgx", gormtest.DSN(t))
	must(t, err)
	pool := OpenDB(lender{inner, false})
	if must(t, pool.Ping()); inner.Stats().InUse != 1 {
		t.Errorf("%d connections are lent", inner.Stats().InUse)
	}
	pool.SetMaxIdleConns(-1)
	for inner.Stats().OpenConnections > 0 { // until the test's timeout
		time.Sleep(time.Millisecond)
	}
	if _, used := use(t, New(postgres.Config{Conn: inner})); used != inner {
		t.Error("a pool that is given is not used as it is")
	}
	if must(t, pool.Close()); inner.Ping() == nil {
		t.Error("the pool that lends is open")
	}
}

// Deliveries that end with their context leave no goroutine behind. pgx before 5.9 left them. Others' would count, so
// the test is not parallel.
func TestCancelledDeliveriesLeaveNoGoroutines(t *testing.T) {
	db, _ := open(t, nil)
	holder := db.Begin()
	defer holder.Rollback()
	must(t, holder.Exec("LOCK TABLE idempotency_keys").Error) // claims wait for it
	const deliveries = 30
	for n := range deliveries {
		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		err := deliver(db.WithContext(ctx), fmt.Sprint(n))
		cancel()
		if err == nil {
			t.Fatal("a delivery outlived its context")
		}
	}
	watching := func() int {
		stacks := make([]byte, 1<<22)
		return strings.Count(string(stacks[:runtime.Stack(stacks, true)]), "ctxwatch.(*ContextWatcher).Watch.func1(")
	}
	for deadline := time.Now().Add(10 * time.Second); watching() > deliveries/3; time.Sleep(10 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("after %d deliveries %d goroutines of pgx are left", deliveries, watching())
		}
	}
}
