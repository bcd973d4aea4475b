package transactions

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"maps"
	"strings"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// These tests cover the ways in which an application opens its handles.

const sharedConfigAdvice = "use one Config for each gorm.Open"

// openOrder is a sequence of calls that opens the handles a and b with one Config, which then has the pool of b.
type openOrder []string

var openOrders = map[string]openOrder{
	"Use between":       {"open a", "use a", "open b"},
	"Use on the second": {"open a", "open b", "use b"},
	"Use on a session":  {"open a", "open b", "derive b", "use b"},
	"Config.Plugins":    {"configure", "open a", "open b"},
	"PrepareStmt":       {"prepare", "open a", "open b", "use b"},
}

func (o openOrder) open(t *testing.T, plugin gorm.Plugin, dsnA, dsnB string) (a, b *gorm.DB) {
	t.Helper()
	dsns := map[string]string{"a": dsnA, "b": dsnB}
	handles := map[string]*gorm.DB{}
	config := &gorm.Config{Logger: logger.Discard}
	for _, call := range o {
		switch verb, name, _ := strings.Cut(call, " "); verb {
		case "open":
			handles[name] = fixture.OpenWithConfig(t, dsns[name], config)
		case "use":
			fixture.RequireNoError(t, handles[name].Use(plugin))
		case "derive":
			handles[name] = handles[name].WithContext(context.Background())
		case "configure":
			config.Plugins = map[string]gorm.Plugin{plugin.Name(): plugin}
		case "prepare":
			config.PrepareStmt = true
		default:
			t.Fatalf("unknown call %q", call)
		}
	}
	return handles["a"], handles["b"]
}

// newOrdersDatabase returns a new database, and an independent handle for checking its rows.
func newOrdersDatabase(t *testing.T) (dsn string, observer *gorm.DB) {
	t.Helper()
	dsn = testdb.Of(t).DSN(t)
	return dsn, fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
}

func newPlugin(t *testing.T) gorm.Plugin {
	return idempotency.New(testdb.Configure(t, idempotency.Config{}))
}

// noPlugin takes the plugin's place in a comparison with plain GORM.
type noPlugin struct{}

func (noPlugin) Name() string              { return "none" }
func (noPlugin) Initialize(*gorm.DB) error { return nil }

func eachOpenOrder(t *testing.T, test func(t *testing.T, o openOrder)) {
	t.Helper()
	testdb.Each(t, func(t *testing.T) {
		for name, o := range openOrders {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				test(t, o)
			})
		}
	})
}

func viaPlainTransaction(db *gorm.DB, _ string, handler func(*gorm.DB) error) error {
	return db.Transaction(handler)
}

func viaConnection(db *gorm.DB, id string, handler func(*gorm.DB) error) error {
	return db.Connection(func(conn *gorm.DB) error { return fixture.ViaDo(conn, id, handler) })
}

func TestHandlesWriteWhereTheyDoWithoutThePlugin(t *testing.T) {
	t.Parallel()
	eachOpenOrder(t, func(t *testing.T, o openOrder) {
		dsnA, inA := newOrdersDatabase(t)
		dsnB, inB := newOrdersDatabase(t)
		run := func(plugin gorm.Plugin, enter fixture.EntryPoint) (rows [2][]string) {
			a, b := o.open(t, plugin, dsnA, dsnB)
			for name, db := range map[string]*gorm.DB{"a": a, "b": b} {
				fixture.RequireNoError(t, errors.Join(
					db.Create(&fixture.Order{Event: name}).Error,
					db.Transaction(func(tx *gorm.DB) error { return fixture.InsertOrder(tx, name+" transaction") }),
					db.Connection(func(conn *gorm.DB) error { return fixture.InsertOrder(conn, name+" connection") }),
				))
			}
			fixture.RequireNoError(t, enter(b, "e", func(tx *gorm.DB) error {
				other := a.WithContext(tx.Statement.Context)
				return fixture.InsertOrder(tx, "b read "+fixture.QueryValue[string](t, other, "SELECT min(event) FROM orders"))
			}))
			for i, db := range []*gorm.DB{inA, inB} {
				fixture.RequireNoError(t, db.Model(&fixture.Order{}).Order("event").Pluck("event", &rows[i]).Error)
				fixture.MustExec(t, db, "DELETE FROM orders")
			}
			return rows
		}
		want := fmt.Sprintf("%q", run(noPlugin{}, viaPlainTransaction))
		if got := fmt.Sprintf("%q", run(newPlugin(t), fixture.ViaDo)); got != want {
			t.Errorf("got the rows %s, want %s", got, want)
		}
	})
}

// A store on the handler's handle joins it, and the other handle never writes to the handler's database.
func TestHandlerKeepsItsDatabase(t *testing.T) {
	t.Parallel()
	eachOpenOrder(t, func(t *testing.T, o openOrder) {
		dsnA, inA := newOrdersDatabase(t)
		dsnB, inB := newOrdersDatabase(t)
		a, b := o.open(t, newPlugin(t), dsnA, dsnB)
		entries := map[string]fixture.EntryPoint{"connection": viaConnection}
		maps.Copy(entries, fixture.EntryPoints)
		for id, enter := range entries {
			write := func(db *gorm.DB) error { return db.Create(&fixture.Order{Event: id}).Error }
			for _, failure := range []error{fixture.ErrRollback, nil, nil} {
				fixture.RequireFailure(t, enter(b, id, func(tx *gorm.DB) error {
					store := fixture.GlobalHandle(b, tx)
					return errors.Join(write(tx), write(store), store.Transaction(write), store.Connection(write),
						fixture.OnGoroutine(func() error { return write(b.WithContext(tx.Statement.Context)) }), failure)
				}), failure)
			}
			fixture.AssertOrderCount(t, inB, id, 5)
			fixture.AssertOrderCount(t, inA, id, 0)

			foreign := id + "-foreign"
			_ = enter(b, foreign, func(tx *gorm.DB) error { return fixture.InsertOrder(fixture.GlobalHandle(a, tx), foreign) })
			fixture.AssertOrderCount(t, inB, foreign, 0)
		}
	})
}

func assertSharedConfigError(t *testing.T, what string, err, want error) {
	t.Helper()
	if !errors.Is(err, want) || !strings.Contains(err.Error(), sharedConfigAdvice) {
		t.Errorf("%s: got %v, want %q with the advice", what, err, want)
	}
}

// Both handles are on one database, and the handler ignores the error.
func TestHandlerRejectsTheWritesOfAnEarlierHandle(t *testing.T) {
	t.Parallel()
	eachOpenOrder(t, func(t *testing.T, o openOrder) {
		dsn, observer := newOrdersDatabase(t)
		a, b := o.open(t, newPlugin(t), dsn, dsn)
		for kind, use := range map[string]func(other *gorm.DB) error{
			"statement":   fixture.WriteOrder,
			"transaction": func(other *gorm.DB) error { return other.Transaction(fixture.WriteOrder) },
			"connection":  func(other *gorm.DB) error { return other.Connection(fixture.WriteOrder) },
		} {
			err := fixture.ViaDo(b, kind, func(tx *gorm.DB) error {
				_ = use(fixture.GlobalHandle(a, tx))
				return nil
			})
			assertSharedConfigError(t, kind, err, idempotency.ErrRefused)
		}
		fixture.AssertOrderCount(t, observer, "e", 0)
	})
}

// In a handler on such a handle, a write on its ConnPool would survive a rollback.
func TestHandleWhoseConfigHasAnotherPoolIsRejected(t *testing.T) {
	t.Parallel()
	eachOpenOrder(t, func(t *testing.T, o openOrder) {
		dsn, observer := newOrdersDatabase(t)
		a, _ := o.open(t, newPlugin(t), dsn, dsn)
		_, configErr := idempotency.ConfigOf(a)
		_, batchErr := idempotency.DoBatch(a, "s", []idempotency.Event{{ID: "e"}}, func(tx *gorm.DB, _ []idempotency.Event) error {
			return fixture.WriteOrder(tx)
		})
		for what, err := range map[string]error{
			"ConfigOf":    configErr,
			"CheckSchema": idempotency.CheckSchema(t.Context(), a),
			"Do":          fixture.ViaDo(a, "e", fixture.MustNotRun(t)),
			"DoBatch":     batchErr,
			"Transaction": a.Transaction(func(tx *gorm.DB) error { return fixture.ViaDo(tx, "e", fixture.MustNotRun(t)) }),
			"Connection":  viaConnection(a, "e", fixture.MustNotRun(t)),
		} {
			assertSharedConfigError(t, what, err, idempotency.ErrUnsupported)
		}
		fixture.AssertNoKey(t, observer, "s", "e")
	})
}

// GORM's sessions share one statement cache, which remembers the first pool that has used it.
func TestSessionsWithTheirOwnPoolsCanCacheStatements(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := openOrder{"prepare", "open a", "use a"}.open(t, newPlugin(t), testdb.Of(t).DSN(t), "")
		_, tenant := newOrdersDatabase(t)
		session := db.WithContext(t.Context())
		session.ConnPool = tenant.ConnPool
		session.Statement.ConnPool = tenant.ConnPool
		fixture.RequireNoError(t, session.Transaction(func(tx *gorm.DB) error {
			return fixture.ViaDo(tx.Session(&gorm.Session{PrepareStmt: true}), "e", fixture.WriteOrder)
		}))
		fixture.AssertOrderCount(t, tenant, "e", 1)
	})
}

func TestUseRejectsAHandleWhoseConfigHasAnotherPool(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		a, b := openOrder{"open a", "open b"}.open(t, nil, dsn, dsn)
		assertSharedConfigError(t, "Use", a.Use(newPlugin(t)), idempotency.ErrUnsupported)
		fixture.RequireNoError(t, b.Use(newPlugin(t)))
	})
}

func TestConnectionFromOutsideTheHandlerJoins(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn, observer := newOrdersDatabase(t)
		logs := &fixture.LogRecorder{}
		db := fixture.OpenWithConfig(t, dsn, &gorm.Config{Logger: logs})
		fixture.RequireNoError(t, db.Use(newPlugin(t)))
		fixture.RequireNoError(t, db.Connection(func(conn *gorm.DB) error {
			conn = conn.Session(&gorm.Session{NewDB: true})
			rows, err := conn.Raw("SELECT 1 UNION ALL SELECT 2").Rows()
			fixture.RequireNoError(t, err)
			defer rows.Close()
			for _, failure := range []error{fixture.ErrRollback, nil} {
				if !rows.Next() {
					t.Error("the connection has lost its rows")
				}
				fixture.AssertError(t, fixture.ViaDo(db, "e", func(*gorm.DB) error { return errors.Join(fixture.WriteOrder(conn), failure) }), failure)
			}
			return rows.Err()
		}))
		fixture.AssertOrderCount(t, observer, "e", 1)
		assertAdviceCount(t, logs, 0)
	}, testdb.GoroutineFallback)
}

// forEachRow calls fn for each of 20 rows, while they are being read from a connection of db.
func forEachRow(t *testing.T, db *gorm.DB, fn func(conn *gorm.DB, id string)) {
	t.Helper()
	const query = "WITH RECURSIVE series (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM series WHERE n < 20) SELECT n FROM series"
	fixture.RequireNoError(t, db.Connection(func(conn *gorm.DB) error {
		conn = conn.Session(&gorm.Session{NewDB: true})
		rows, err := conn.Raw(query).Rows()
		fixture.RequireNoError(t, err)
		defer rows.Close()
		for rows.Next() {
			var id string
			fixture.RequireNoError(t, rows.Scan(&id))
			fn(conn, id)
		}
		return rows.Err()
	}))
}

func TestConnectionKeepsItsRowsWithAReusedConfig(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		dsn, observer := newOrdersDatabase(t)
		config := &gorm.Config{Logger: logger.Discard, Plugins: map[string]gorm.Plugin{"idempotency": newPlugin(t)}}
		earlier, err := fixture.OpenWithConfig(t, dsn, config).DB()
		fixture.RequireNoError(t, errors.Join(err, earlier.Close()))
		db := fixture.OpenWithConfig(t, dsn, config)

		forEachRow(t, db, func(conn *gorm.DB, id string) {
			fixture.RequireNoError(t, enter(db, id, func(tx *gorm.DB) error { return fixture.WriteOrder(fixture.GlobalHandle(conn, tx)) }))
		})
		fixture.AssertOrderCount(t, observer, "e", 20)
	})
}

// The connection is the only one of its pool, and is busy, so neither can be queried.
func TestConnectionOfAnEarlierHandleDoesNotJoin(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn, observer := newOrdersDatabase(t)
		a, b := openOrders["Use on the second"].open(t, newPlugin(t), dsn, dsn)
		pool, err := a.DB()
		fixture.RequireNoError(t, err)
		pool.SetMaxOpenConns(1)

		forEachRow(t, a, func(conn *gorm.DB, id string) {
			err := fixture.ViaDo(b, id, func(tx *gorm.DB) error { return fixture.WriteOrder(fixture.GlobalHandle(conn, tx)) })
			fixture.RequireError(t, err, idempotency.ErrRefused)
		})
		fixture.AssertOrderCount(t, observer, "e", 0)
	})
}

func TestUseKeepsAHandleInItsTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn, observer := newOrdersDatabase(t)
		tx := fixture.OpenWithConfig(t, dsn, &gorm.Config{Logger: logger.Discard}).Begin()
		fixture.RequireNoError(t, tx.Use(newPlugin(t)))
		fixture.RequireNoError(t, errors.Join(fixture.WriteOrder(tx), fixture.ViaDo(tx, "e", fixture.WriteOrder), tx.Rollback().Error))
		fixture.AssertOrderCount(t, observer, "e", 0)
		fixture.AssertNoKey(t, observer, "s", "e")
	})
}

func assertAdviceCount(t *testing.T, logs *fixture.LogRecorder, want int) {
	t.Helper()
	if warnings := logs.LinesAt("warn"); strings.Count(fmt.Sprint(warnings), sharedConfigAdvice) != want {
		t.Errorf("got the warnings %q, want %d about the Config", warnings, want)
	}
}

// A retry loop, or a suite of tests, reuses a Config whose earlier handles are no longer in use.
func TestConfigCanBeReused(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		config := &gorm.Config{Logger: logs, Plugins: map[string]gorm.Plugin{"idempotency": newPlugin(t)}}
		for range 2 {
			dsn, observer := newOrdersDatabase(t)
			db := fixture.OpenWithConfig(t, dsn, config)
			for _, failure := range []error{fixture.ErrRollback, nil} {
				fixture.RequireError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
					store := fixture.GlobalHandle(db, tx)
					return errors.Join(store.Transaction(fixture.WriteOrder), store.Connection(fixture.WriteOrder), failure)
				}), failure)
			}
			fixture.AssertOrderCount(t, observer, "e", 2)

			pool, err := db.DB()
			fixture.RequireNoError(t, errors.Join(err, pool.Close()))
			if _, err := gorm.Open(testdb.Of(t).PoolDialector(pool), config); err == nil {
				t.Fatal("opened a closed pool")
			}
		}
		assertAdviceCount(t, logs, 0)
	})
}

func TestConfigCanBeChangedAfterUse(t *testing.T) {
	t.Parallel()
	db := fixture.OpenOffline(t)
	config := db.Config
	fixture.RequireNoError(t, db.Use(newPlugin(t)))
	config.CreateBatchSize = 7
	if db.CreateBatchSize != 7 {
		t.Error("the handle no longer follows its Config")
	}
}

// unreachableDialector fails before it has registered GORM's callbacks, as MySQL's does without a server.
type unreachableDialector struct{ gorm.Dialector }

func (unreachableDialector) Initialize(db *gorm.DB) error {
	db.ConnPool = nil
	return fixture.ErrRollback
}

// After a failed Open with its Config, GORM reports success for each statement of a handle, and sends none.
func TestHandleWithoutCallbacksClaimsNothing(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn, observer := newOrdersDatabase(t)
		config := &gorm.Config{Logger: logger.Discard}
		db := fixture.OpenWithConfig(t, dsn, config)
		fixture.RequireNoError(t, db.Use(newPlugin(t)))
		_, err := gorm.Open(unreachableDialector{Dialector: db.Dialector}, config)
		fixture.RequireError(t, err, fixture.ErrRollback)

		err = fixture.ViaDo(db, "e", fixture.WriteOrder)
		if db.Config != config {
			fixture.RequireNoError(t, err)
			fixture.AssertOrderCount(t, observer, "e", 1)
			return
		}
		fixture.RequireUnsupported(t, err)
		fixture.AssertNoKey(t, observer, "s", "e")
	})
}

// A copy of a handle's Config shares its map of plugins, but not its callbacks.
func TestPluginWithoutItsCallbacksIsReported(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn, _ := newOrdersDatabase(t)
		logs := &fixture.LogRecorder{}
		first := fixture.OpenWithConfig(t, dsn, &gorm.Config{Logger: logs})
		copied := *first.Config
		second := fixture.OpenWithConfig(t, dsn, &copied)
		fixture.RequireNoError(t, first.Use(newPlugin(t)))
		fixture.RequireProcessed(t, second, "e")
		fixture.RequireReplay(t, second, "e")
		assertAdviceCount(t, logs, 1)
	})
}

// writingValue writes an order when it is sent as an argument.
type writingValue struct{ db *gorm.DB }

func (v writingValue) Value() (driver.Value, error) { return "e", fixture.WriteOrder(v.db) }

// The handler's connection is busy while the write is rejected.
func TestValuerCannotWriteThroughAnotherPool(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn, observer := newOrdersDatabase(t)
		db := fixture.OpenWithConfig(t, dsn, &gorm.Config{Logger: logger.Discard})
		other := fixture.OpenWithConfig(t, dsn, &gorm.Config{Logger: logger.Discard})
		fixture.RequireNoError(t, errors.Join(db.Use(newPlugin(t)), other.Use(newPlugin(t))))
		err := fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			return tx.Exec("INSERT INTO orders (event) VALUES (?)", writingValue{db: fixture.GlobalHandle(other, tx)}).Error
		})
		if !errors.As(err, new(*idempotency.RefusedError)) {
			t.Errorf("got %v, want a RefusedError", err)
		}
		fixture.AssertOrderCount(t, observer, "e", 0)
	})
}
