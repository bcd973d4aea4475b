package transactions

import (
	"context"
	"crypto/rand"
	"database/sql/driver"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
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

// openOrder is a sequence of calls that opens the handles a and b with one Config.
type openOrder struct {
	calls []string

	// registered names the handles that the calls register the plugin on.
	registered []string
}

var openOrders = map[string]openOrder{
	"Use between":       {calls: []string{"open a", "use a", "open b"}, registered: []string{"a"}},
	"Use on the first":  {calls: []string{"open a", "open b", "use a"}, registered: []string{"a"}},
	"Use on the second": {calls: []string{"open a", "open b", "use b"}, registered: []string{"b"}},
	"Use on a session":  {calls: []string{"open a", "open b", "derive a", "use a"}, registered: []string{"a"}},
	"Config.Plugins":    {calls: []string{"configure", "open a", "open b"}, registered: []string{"a", "b"}},
	"PrepareStmt":       {calls: []string{"prepare", "open a", "open b", "use a"}, registered: []string{"a"}},
}

// handlePair is the handles a and b, by name.
type handlePair struct {
	handles map[string]*gorm.DB
	logs    *fixture.LogRecorder
}

var otherHandle = map[string]string{"a": "b", "b": "a"}

func (o openOrder) open(t *testing.T, plugin gorm.Plugin, dsnA, dsnB string) handlePair {
	t.Helper()
	dsns := map[string]string{"a": dsnA, "b": dsnB}
	pair := handlePair{handles: map[string]*gorm.DB{}, logs: &fixture.LogRecorder{}}
	config := &gorm.Config{Logger: pair.logs}
	for _, call := range o.calls {
		switch verb, name, _ := strings.Cut(call, " "); verb {
		case "open":
			pair.handles[name] = fixture.OpenWithConfig(t, dsns[name], config)
		case "use":
			fixture.RequireNoError(t, pair.handles[name].Use(plugin))
		case "derive":
			pair.handles[name] = pair.handles[name].WithContext(context.Background())
		case "configure":
			config.Plugins = map[string]gorm.Plugin{plugin.Name(): plugin}
		case "prepare":
			config.PrepareStmt = true
		default:
			t.Fatalf("unknown call %q", call)
		}
	}
	return pair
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
			pair := o.open(t, plugin, dsnA, dsnB)
			for name, db := range pair.handles {
				fixture.RequireNoError(t, errors.Join(
					db.Create(&fixture.Order{Event: name}).Error,
					db.Transaction(func(tx *gorm.DB) error { return fixture.InsertOrder(tx, name+" transaction") }),
					db.Connection(func(conn *gorm.DB) error { return fixture.InsertOrder(conn, name+" connection") }),
				))
			}
			for _, name := range o.registered {
				fixture.RequireNoError(t, enter(pair.handles[name], "e", func(tx *gorm.DB) error {
					other := pair.handles[otherHandle[name]].WithContext(tx.Statement.Context)
					return fixture.InsertOrder(tx, name+" read "+fixture.QueryValue[string](t, other, "SELECT min(event) FROM orders"))
				}))
			}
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
		observers := map[string]*gorm.DB{"a": inA, "b": inB}
		pair := o.open(t, newPlugin(t), dsnA, dsnB)
		entries := map[string]fixture.EntryPoint{"connection": viaConnection}
		maps.Copy(entries, fixture.EntryPoints)
		for _, name := range o.registered {
			db := pair.handles[name]
			for entry, enter := range entries {
				id := name + "-" + entry
				write := func(db *gorm.DB) error { return db.Create(&fixture.Order{Event: id}).Error }
				for _, failure := range []error{fixture.ErrRollback, nil, nil} {
					fixture.RequireFailure(t, enter(db, id, func(tx *gorm.DB) error {
						store := fixture.GlobalHandle(db, tx)
						return errors.Join(write(tx), write(store), store.Transaction(write), store.Connection(write),
							fixture.OnGoroutine(func() error { return write(db.WithContext(tx.Statement.Context)) }), failure)
					}), failure)
				}
				fixture.AssertOrderCount(t, observers[name], id, 5)
				fixture.AssertOrderCount(t, observers[otherHandle[name]], id, 0)

				foreign := id + "-foreign"
				_ = enter(db, foreign, func(tx *gorm.DB) error {
					return fixture.InsertOrder(fixture.GlobalHandle(pair.handles[otherHandle[name]], tx), foreign)
				})
				fixture.AssertOrderCount(t, observers[name], foreign, 0)
			}
		}
	})
}

func TestSharedConfigIsReported(t *testing.T) {
	t.Parallel()
	eachOpenOrder(t, func(t *testing.T, o openOrder) {
		dsnA, inA := newOrdersDatabase(t)
		dsnB, inB := newOrdersDatabase(t)
		pair := o.open(t, newPlugin(t), dsnA, dsnB)
		for _, name := range []string{"a", "b"} {
			db := pair.handles[name]
			fixture.RequireNoError(t, fixture.ViaDo(db, "own", func(tx *gorm.DB) error { return fixture.InsertOrder(fixture.GlobalHandle(db, tx), name) }))
			write := func(db *gorm.DB) error { return fixture.InsertOrder(db, otherHandle[name]) }
			for kind, use := range map[string]func(other *gorm.DB) error{
				"statement":   write,
				"transaction": func(other *gorm.DB) error { return other.Transaction(write) },
				"connection":  func(other *gorm.DB) error { return other.Connection(write) },
				"call":        func(other *gorm.DB) error { return fixture.ViaDo(other, "inner", write) },
			} {
				err := fixture.ViaDo(db, kind, func(tx *gorm.DB) error { return use(fixture.GlobalHandle(pair.handles[otherHandle[name]], tx)) })
				isReported := errors.Is(err, idempotency.ErrRefused) && strings.Contains(err.Error(), sharedConfigAdvice)
				if !isReported {
					t.Errorf("%s in a handler of %s: got %v, want a refusal with the advice", kind, name, err)
				}
			}
		}
		fixture.AssertOrderCount(t, inA, "b", 0)
		fixture.AssertOrderCount(t, inB, "a", 0)
		assertAdviceCount(t, pair.logs, 1)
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
func TestConnectionOfAnotherHandleJoinsOnlyItsOwnDatabase(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn, observer := newOrdersDatabase(t)
		elsewhere, otherObserver := newOrdersDatabase(t)
		for otherDSN, want := range map[string]error{dsn: nil, elsewhere: idempotency.ErrRefused} {
			other := fixture.OpenWithConfig(t, otherDSN, &gorm.Config{Logger: logger.Discard})
			pool, err := other.DB()
			fixture.RequireNoError(t, err)
			pool.SetMaxOpenConns(1)
			db := openSharing(t, dsn, other)
			fixture.RequireNoError(t, db.Use(newPlugin(t)))

			forEachRow(t, other, func(conn *gorm.DB, _ string) {
				fixture.RequireError(t, fixture.ViaDo(db, rand.Text(), func(tx *gorm.DB) error { return fixture.WriteOrder(fixture.GlobalHandle(conn, tx)) }), want)
			})
		}
		fixture.AssertOrderCount(t, observer, "e", 20)
		fixture.AssertOrderCount(t, otherObserver, "e", 0)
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

func TestHandleJoinsAnExclusiveTransactionWithoutWAL(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := "file:" + filepath.Join(t.TempDir(), "shop.db") + "?_txlock=exclusive"
		first := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		fixture.RequireNoError(t, first.AutoMigrate(&idempotency.IdempotencyKey{}))
		second := openSharing(t, dsn, first)
		fixture.RequireNoError(t, fixture.ViaDo(first, "e", func(tx *gorm.DB) error { return fixture.WriteOrder(fixture.GlobalHandle(second, tx)) }))
		fixture.AssertOrderCount(t, first, "e", 1)
	}, testdb.SQLite)
}

func assertAdviceCount(t *testing.T, logs *fixture.LogRecorder, want int) {
	t.Helper()
	if warnings := logs.LinesAt("warn"); strings.Count(fmt.Sprint(warnings), sharedConfigAdvice) != want {
		t.Errorf("got the warnings %q, want %d about the Config", warnings, want)
	}
}

// openSharing is fixture.OpenWithConfig with the Config of earlier, which it shares in every version of GORM.
func openSharing(t *testing.T, dsn string, earlier *gorm.DB) *gorm.DB {
	t.Helper()
	db := fixture.OpenWithConfig(t, dsn, earlier.Config)
	earlier.Config = db.Config
	return db
}

func TestHandlesWithOneConfigAndDatabaseJoinEachOther(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn, observer := newOrdersDatabase(t)
		requireJoin := func(id string, db, other *gorm.DB) {
			pool, err := db.DB()
			fixture.RequireNoError(t, err)
			pool.SetMaxOpenConns(1)
			write := func(db *gorm.DB) error { return db.Create(&fixture.Order{Event: id}).Error }
			for _, failure := range []error{fixture.ErrRollback, nil} {
				fixture.RequireError(t, fixture.ViaDo(db, id, func(tx *gorm.DB) error {
					store := fixture.GlobalHandle(other, tx)
					fixture.AssertNoError(t, errors.Join(write(tx), store.Transaction(write), write(store), fixture.ViaDo(store, "in "+id, write)))
					if seen := fixture.QueryValue[int](t, store, "SELECT count(*) FROM orders WHERE event = ?", id); seen != 4 {
						t.Errorf("%s: the other handle sees %d orders, want 4", id, seen)
					}
					return failure
				}), failure)
			}
			fixture.AssertOrderCount(t, observer, id, 4)
			fixture.RequireNoError(t, fixture.ViaDo(other, id, fixture.MustNotRun(t)))
		}

		first := fixture.OpenWithConfig(t, dsn, &gorm.Config{Logger: logger.Discard})
		fixture.RequireNoError(t, first.Use(newPlugin(t)))
		requireJoin("Use between", first, openSharing(t, dsn, first))

		first = fixture.OpenWithConfig(t, dsn, &gorm.Config{Logger: logger.Discard})
		second := openSharing(t, dsn, first)
		fixture.RequireNoError(t, first.Use(newPlugin(t)))
		requireJoin("Use afterwards", second, first)
	})
}

func TestDatabasesInMemoryAreToldApart(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		named := func() string { return "file:" + rand.Text() + "?mode=memory&cache=shared" }
		common := named()
		for dsns, want := range map[[2]string]error{
			{common, common}:         nil,
			{named(), named()}:       idempotency.ErrRefused,
			{":memory:", ":memory:"}: idempotency.ErrRefused,
		} {
			first := fixture.OpenDB(t, fixture.DBOptions{DSN: dsns[0]})
			fixture.RequireNoError(t, first.AutoMigrate(&idempotency.IdempotencyKey{}))
			second := openSharing(t, dsns[1], first)
			fixture.AssertError(t, fixture.ViaDo(first, "e", func(tx *gorm.DB) error { return fixture.WriteOrder(fixture.GlobalHandle(second, tx)) }), want)
		}
	}, testdb.SQLite)
}

func TestInitialSearchPathTellsDatabasesApart(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn, admin := newOrdersDatabase(t)
		role := "role_" + strings.ToLower(rand.Text())
		fixture.MustExec(t, admin, fmt.Sprintf(`CREATE ROLE %s; CREATE SCHEMA AUTHORIZATION %[1]s; CREATE SCHEMA "A,""b"`, role))
		t.Cleanup(func() { fixture.MustExec(t, admin, fmt.Sprintf("DROP SCHEMA %s; DROP ROLE %[1]s", role)) })
		for parameter, want := range map[[2]string]error{
			{"application_name", "second"}:            nil,
			{"search_path", "public"}:                 nil,
			{"search_path", `absent,PUBLIC,"public"`}: nil,
			{"search_path", "absent"}:                 idempotency.ErrRefused,
			{"search_path", `"A,""b",public`}:         idempotency.ErrRefused,
			{"role", role}:                            idempotency.ErrRefused,
		} {
			t.Log(parameter)
			first := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
			second := openSharing(t, fixture.WithParameter(dsn, parameter[0], parameter[1]), first)
			fixture.AssertError(t, fixture.ViaDo(first, rand.Text(), func(tx *gorm.DB) error {
				fixture.MustExec(t, tx, "SET LOCAL search_path = public, information_schema")
				return fixture.WriteOrder(fixture.GlobalHandle(second, tx))
			}), want)
		}
	}, testdb.PostgreSQL)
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
