package pipeline

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"net"
	"net/http"
	"reflect"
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
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/pipehint"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

// These tests cover only what is specific to pipelining. .ci/run also runs the library's main suite with pipelining.

// NewDatabase is gormtest.DSN. TestMain sets it from outside the package, because gormtest imports this one.
var NewDatabase func(testing.TB) string

type order struct {
	ID      uint
	EventID string
}

// open returns a pipelining handle and its pool, on a new database.
func open(t *testing.T, configure func(*pgx.ConnConfig)) (*gorm.DB, *sql.DB) {
	t.Helper()
	testpg.Require(t)
	config, err := pgx.ParseConfig(NewDatabase(t))
	must(t, err)
	if configure != nil {
		configure(config)
	}
	dsn := stdlib.RegisterConnConfig(config)
	t.Cleanup(func() { stdlib.UnregisterConnConfig(dsn) })
	return openDialector(t, New(postgres.Config{DriverName: "pgx", DSN: dsn}))
}

func openDialector(t *testing.T, dialector gorm.Dialector) (*gorm.DB, *sql.DB) {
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

// inEachMode runs test on a single connection in each of pgx's query modes, because each mode batches differently.
func inEachMode(t *testing.T, test func(t *testing.T, db *gorm.DB, pool *sql.DB)) {
	t.Helper()
	for mode := pgx.QueryExecModeCacheStatement; mode <= pgx.QueryExecModeSimpleProtocol; mode++ {
		t.Run(mode.String(), func(t *testing.T) {
			t.Parallel()
			db, pool := open(t, func(config *pgx.ConnConfig) {
				config.DefaultQueryExecMode = mode
				config.RuntimeParams["timezone"] = "Asia/Kolkata"
			})
			pool.SetMaxOpenConns(1)
			test(t, db, pool)
		})
	}
}

// deliver delivers an event whose handler creates an order and stores a response.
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
		t.Errorf("%s: got %d orders, want %d", event, count, want)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// Once its statements are prepared, a transaction that claims a key and stores a response takes as many round trips as
// one without the library. describe_exec is excluded, because it requests a description before each batch.
func TestDeliveryAddsNoRoundTrips(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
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
				proxy.Follow(countInto(&trips))
				config.Host = "127.0.0.1"
				config.Port = proxy.Port()
				config.TLSConfig = nil
				config.Fallbacks = nil
				config.DefaultQueryExecMode = mode
			})
			// count calls do three times, so that its statements are prepared. It returns the round trips of the last call.
			count := func(do func(event string) error) (took int64) {
				for range 3 {
					before := trips.Load()
					must(t, do(fmt.Sprint(before)))
					took = trips.Load() - before
				}
				return took
			}
			handled := func(handler func(tx *gorm.DB) error) func(string) error {
				return func(event string) error { _, err := idempotency.Do(db, "s", event, nil, handler); return err }
			}
			place := func(tx *gorm.DB) error { return tx.Create(&order{}).Error }
			baseline := count(func(string) error { return db.Transaction(place) })
			for name, trips := range map[string][2]int64{
				"without a response": {count(handled(place)), baseline},
				"with a response":    {count(func(event string) error { return deliver(db, event) }), baseline},
				"a duplicate":        {count(func(string) error { return deliver(db, "the same") }), 1},
			} {
				if trips[0] != trips[1] {
					t.Errorf("%s: got %d round trips, want %d", name, trips[0], trips[1])
				}
			}
		})
	}
}

// Whichever statement the server rejects, nothing is committed, the error names the step, and the connection stays
// usable.
func TestRejectedStatementRollsBack(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	inEachMode(t, func(t *testing.T, db *gorm.DB, _ *sql.DB) {
		backend := func() (pid int) {
			must(t, db.Raw("SELECT pg_backend_pid()").Scan(&pid).Error)
			return pid
		}
		for _, test := range []struct{ trigger, action, want, logged string }{
			{"TRIGGER reject BEFORE INSERT ON idempotency_keys", "RAISE 'no'", "claim key: ", "[]"},
			{"TRIGGER reject BEFORE UPDATE ON idempotency_keys", "RAISE 'no'", "store the response: ", "[0 failed]"},
			{"TRIGGER reject BEFORE UPDATE ON idempotency_keys", "RETURN NULL", "deleted or completed the claimed key", "[0 failed]"},
			{"CONSTRAINT TRIGGER reject AFTER INSERT ON orders DEFERRABLE INITIALLY DEFERRED", "PERFORM 1 / 0", "commit: ", "[1]"},
		} {
			must(t, db.Exec("CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN "+test.action+"; END $$").Error)
			must(t, db.Exec("CREATE "+test.trigger+" FOR EACH ROW EXECUTE FUNCTION reject()").Error)
			before := backend()
			responses := []string{}
			logged := db.Session(&gorm.Session{Logger: traceLogger{Interface: logger.Discard, trace: func(_ context.Context, statement string, rows int64, err error) {
				if strings.HasPrefix(statement, "WITH completed") {
					responses = append(responses, fmt.Sprint(rows, map[bool]string{true: " failed"}[err != nil]))
				}
			}}})
			err := deliver(logged, test.want)
			if err == nil || !strings.Contains(err.Error(), test.want) || errors.Is(err, idempotency.ErrOutcomeUnknown) {
				t.Errorf("got error %v, want %q", err, test.want)
			}
			if got := fmt.Sprint(responses); got != test.logged {
				t.Errorf("%s: got log entries %s for the response, want %s", test.want, got, test.logged)
			}
			if backend() != before {
				t.Errorf("%s: the connection was lost", test.want)
			}
			must(t, db.Exec("DROP FUNCTION reject CASCADE").Error)
			must(t, deliver(db, test.want))
			requireOrders(t, db, test.want, 1)
		}
	})
}

// traceLogger is a GORM logger that passes each statement to a function.
type traceLogger struct {
	logger.Interface

	trace func(ctx context.Context, statement string, rows int64, err error)
}

func (l traceLogger) Trace(ctx context.Context, _ time.Time, statement func() (string, int64), err error) {
	text, rows := statement()
	l.trace(ctx, text, rows, err)
}

// A pooler that loses its server connection sends an error instead of the first result. The server may have committed,
// so the error must not claim a rollback.
func TestPoolerErrorLeavesOutcomeUnknown(t *testing.T) {
	t.Parallel()
	for code, certain := range map[string]bool{"08P01": false, "22012": true} {
		_, err := readCommit(failingResults{err: &pgconn.PgError{Code: code}})
		if got := errors.Is(err, pipehint.ErrLastStatement); got != certain {
			t.Errorf("%s: errors.Is(%v, ErrLastStatement) = %t, want %t", code, err, got, certain)
		}
	}
}

type failingResults struct {
	pgx.BatchResults
	err error
}

func (r failingResults) Exec() (pgconn.CommandTag, error) { return pgconn.CommandTag{}, r.err }

// A statement from a goroutine that outlives the handler must be part of the transaction, or fail. After COMMIT it
// would be a separate transaction, and would persist even if the delivery is rolled back.
func TestNoStatementRunsAfterCommit(t *testing.T) {
	t.Parallel()
	db, _ := open(t, nil)
	must(t, db.Exec(`ALTER TABLE orders ADD UNIQUE (event_id) DEFERRABLE INITIALLY DEFERRED`).Error)
	must(t, db.Create(&order{EventID: "taken"}).Error)
	for round := range 30 {
		var leaked sync.WaitGroup
		_, err := idempotency.Do(db, "s", fmt.Sprint(round), nil, func(tx *gorm.DB) error {
			conn := tx.Statement.ConnPool
			ctx := context.WithoutCancel(tx.Statement.Context)
			leaked.Go(func() {
				for err := error(nil); !errors.Is(err, sql.ErrTxDone); {
					_, err = conn.ExecContext(ctx, "INSERT INTO orders (event_id) VALUES ('left behind' || random())")
				}
			})
			return errors.Join(tx.Create(&order{EventID: "taken"}).Error, idempotency.Respond(tx, 201, nil)) // The duplicate fails at COMMIT.
		})
		leaked.Wait()
		if err == nil {
			t.Error("got no error, want the commit to fail")
		}
	}
	var orders int64
	must(t, db.Model(&order{}).Count(&orders).Error)
	if orders != 1 {
		t.Errorf("got %d orders from rolled-back deliveries, want 0", orders-1)
	}
}

// A broken connection, a deallocated statement or a changed table fails at most one delivery, rather than every
// delivery on that connection.
func TestStaleConnectionIsReplaced(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for _, change := range []string{
		"ALTER TABLE idempotency_keys ALTER response_status TYPE integer", "DEALLOCATE ALL", "DISCARD ALL", "the connection breaks",
	} {
		t.Run(change, func(t *testing.T) {
			t.Parallel()
			var lastConn atomic.Pointer[net.Conn]
			db, pool := open(t, func(config *pgx.ConnConfig) {
				dial := config.DialFunc
				config.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
					conn, err := dial(ctx, network, address)
					lastConn.Store(&conn)
					return conn, err
				}
			})
			pool.SetMaxOpenConns(1)
			must(t, deliver(db, "evt"))
			must(t, deliver(db, "evt")) // Prepare the statements for duplicates.
			if change == "the connection breaks" {
				must(t, (*lastConn.Load()).Close())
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

// A logger receives the context of the call. The library's hints must not apply to statements that the logger runs with
// it.
func TestHintsDoNotLeakThroughLogger(t *testing.T) {
	t.Parallel()
	db, _ := open(t, nil)
	lines := 0
	delivering := db.Session(&gorm.Session{Logger: traceLogger{Interface: logger.Discard, trace: func(ctx context.Context, _ string, _ int64, _ error) {
		lines++
		must(t, deliver(db.WithContext(ctx), fmt.Sprint("line ", lines)))
	}}})
	for range 2 { // The second delivery is a duplicate.
		must(t, deliver(delivering, "evt"))
	}
	var orders int
	must(t, db.Raw("SELECT count(*) FROM orders WHERE event_id LIKE 'line %'").Scan(&orders).Error)
	if lines < 4 || orders != lines { // A claim, an order, a response and a lookup.
		t.Errorf("got %d logged statements and %d orders, want the same number, at least 4", lines, orders)
	}
}

// begin starts a transaction as the library does, with BEGIN deferred until the first statement.
func begin(t *testing.T, pool *sql.DB) *sql.Tx {
	t.Helper()
	tx, err := pool.BeginTx(pipehint.WithClaim(t.Context()), &sql.TxOptions{Isolation: sql.LevelReadCommitted})
	must(t, err)
	t.Cleanup(func() { _ = tx.Rollback() })
	return tx
}

// A pending BEGIN is sent before any other statement. While it cannot be sent, nothing else runs, because it would be a
// separate transaction. If it is still pending when its transaction ends, it does not carry over to the next statement.
func TestPendingBeginRunsFirst(t *testing.T) {
	t.Parallel()
	db, pool := open(t, nil)
	pool.SetMaxOpenConns(1)
	const insert = "INSERT INTO orders (event_id) VALUES ('evt') RETURNING id"
	execute := func(tx *sql.Tx) error { _, err := tx.Exec(insert); return err }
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
				t.Error("got no error for an unknown column, want one")
			}
			return execute(tx)
		},
	} {
		tx := begin(t, pool)
		must(t, first(tx))
		must(t, tx.Rollback())
		requireOrders(t, db, "evt", 0)
		if t.Failed() {
			t.Fatal(name)
		}
	}
	must(t, begin(t, pool).Rollback())
	_, err := pool.Exec(insert)
	must(t, err)
	requireOrders(t, db, "evt", 1) // The pool discards a connection that has an open transaction.
}

// The types that the library's queries return have the same values in a batch as with pgx's database/sql driver.
func TestBatchedRowsMatchPgx(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	inEachMode(t, func(t *testing.T, _ *gorm.DB, pool *sql.DB) {
		for _, value := range []string{
			"true", "1::int2", "2::int4", "3::int8", "'text'::text", "''::text", "'\\x00ff'::bytea", "''::bytea",
			"NULL::int2", "NULL::text", "NULL::bytea", "NULL",
		} {
			var got, want any
			must(t, pool.QueryRow("SELECT "+value).Scan(&want))
			tx := begin(t, pool)
			must(t, tx.QueryRow("SELECT "+value).Scan(&got))
			must(t, tx.Rollback())
			if !reflect.DeepEqual(got, want) {
				t.Errorf("%s: got %#v, want %#v", value, got, want)
			}
		}
	})
}

// A failed write through the application's own handle rolls back only itself, whether the server rejected it or never
// received it.
func TestFailedWriteRollsBackToSavepoint(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	inEachMode(t, func(t *testing.T, db *gorm.DB, _ *sql.DB) {
		must(t, db.Exec(`ALTER TABLE orders ADD UNIQUE (event_id)`).Error)
		must(t, db.Exec(`CREATE TABLE optional (event_id text)`).Error)
		const insert = "INSERT INTO orders (event_id) VALUES (?)"
		for _, event := range []string{"first", "second", "third", "without a table", "last"} {
			if event == "without a table" {
				must(t, db.Exec(`DROP TABLE optional`).Error)
			}
			_, err := idempotency.Do(db, "s", event, nil, func(tx *gorm.DB) error {
				store := db.WithContext(tx.Statement.Context)
				ended, cancel := context.WithCancel(tx.Statement.Context)
				cancel()
				must(t, store.Exec("DELETE FROM orders WHERE id = 0; DELETE FROM orders WHERE id = 0").Error)
				if first := store.Exec(insert, event); first.Error != nil || first.RowsAffected != 1 {
					t.Errorf("got %d rows and error %v, want 1 row", first.RowsAffected, first.Error)
				}
				_ = store.Exec("INSERT INTO optional VALUES (?)", event).Error
				for name, failure := range map[string]error{
					"rejected Create": store.Create(&order{EventID: event}).Error,
					"rejected Exec":   store.Exec(insert, event).Error,
					"not encoded":     store.Exec(insert, make(chan int)).Error,
					"out of time":     store.WithContext(ended).Exec(insert, "out of time").Error,
				} {
					if failure == nil {
						t.Errorf("%s: got no error, want one", name)
					}
				}
				must(t, idempotency.Respond(tx, http.StatusBadRequest, nil)) // Otherwise the failures would not commit.
				return store.Create(&order{EventID: event + ", too"}).Error
			})
			must(t, err)
			requireOrders(t, db, event, 1)
			requireOrders(t, db, event+", too", 1)
		}
	})
}

// fakeConnector reports the given driver instead of that of its connections. With wrapConns, the connections are not of
// pgx's type either.
type fakeConnector struct {
	driver.Connector
	driver    driver.Driver
	wrapConns bool
}

func (c fakeConnector) Driver() driver.Driver { return c.driver }

func (c fakeConnector) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := c.Connector.Connect(ctx)
	if err == nil && c.wrapConns {
		return struct{ *pgxConn }{conn.(*stdlib.Conn)}, nil
	}
	return conn, err
}

// A pool over a pgxpool also pipelines. Connections of another driver work normally. So do those of a wrapper that
// drops context hints: the library then relies only on the result of its own Commit call.
func TestOtherPools(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	shared, err := pgxpool.New(t.Context(), NewDatabase(t))
	must(t, err)
	t.Cleanup(shared.Close)
	pgxConnector := stdlib.GetConnector(*shared.Config().ConnConfig)
	for name, pool := range map[string]*sql.DB{
		"pgxpool":        OpenDB(stdlib.GetPoolConnector(shared)),
		"another driver": OpenDB(fakeConnector{Connector: pgxConnector, driver: struct{ driver.Driver }{pgxConnector.Driver()}, wrapConns: true}),
		"dropped hints":  OpenDB(fakeConnector{Connector: pgxConnector, driver: pgxConnector.Driver(), wrapConns: true}),
	} {
		pool.SetMaxIdleConns(0)
		db, _ := openDialector(t, New(postgres.Config{Conn: pool}))
		single, err := pool.Conn(t.Context())
		must(t, err)
		must(t, single.Raw(func(raw any) error {
			if _, pipelines := raw.(*conn); pipelines != (name == "pgxpool") {
				t.Errorf("%s: the connection is a %T", name, raw)
			}
			return raw.(interface{ Conn() *pgx.Conn }).Conn().Ping(t.Context()) // This works as on a plain pgx pool.
		}))
		must(t, single.Close())
		deliverOrder := func() error {
			if name == "dropped hints" {
				defer pipehint.Register(pool)() // A pool counts as pipelining until it has opened its first connection.
			}
			return deliver(db, name)
		}
		must(t, deliverOrder())
		must(t, deliverOrder())
		requireOrders(t, db, name, 1)
		must(t, db.Exec(`ALTER TABLE orders ADD CONSTRAINT once UNIQUE (event_id) DEFERRABLE INITIALLY DEFERRED`).Error)
		must(t, db.Exec(`DELETE FROM idempotency_keys`).Error)
		if deliverOrder() == nil {
			t.Errorf("%s: got no error, want the commit to fail", name)
		}
		must(t, db.Exec(`ALTER TABLE orders DROP CONSTRAINT once`).Error)
		must(t, pool.Close())
	}
}

// Closing a borrowed connection removes it from the inner pool, and closing the outer pool closes the inner one.
func TestBorrowedConnections(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	inner, err := sql.Open("pgx", NewDatabase(t))
	must(t, err)
	pool := OpenDB(poolConnector{DB: inner})
	must(t, pool.Ping())
	if inner.Stats().InUse != 1 {
		t.Errorf("got %d borrowed connections, want 1", inner.Stats().InUse)
	}
	pool.SetMaxIdleConns(-1)
	for inner.Stats().OpenConnections > 0 { // The test's timeout limits this loop.
		time.Sleep(time.Millisecond)
	}
	if _, used := openDialector(t, New(postgres.Config{Conn: inner})); used != inner {
		t.Error("got a different pool, want the one in Config.Conn")
	}
	must(t, pool.Close())
	if pipehint.Supports(pool) {
		t.Error("the closed pool is still registered, so it cannot be freed")
	}
	if inner.Ping() == nil {
		t.Error("the inner pool is open, want it closed")
	}
}
