package tests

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
	logs    *logRecorder
}

var otherHandle = map[string]string{"a": "b", "b": "a"}

func (o openOrder) open(t *testing.T, plugin gorm.Plugin, dsnA, dsnB string) handlePair {
	t.Helper()
	dsns := map[string]string{"a": dsnA, "b": dsnB}
	pair := handlePair{handles: map[string]*gorm.DB{}, logs: &logRecorder{}}
	config := &gorm.Config{Logger: pair.logs}
	for _, call := range o.calls {
		switch verb, name, _ := strings.Cut(call, " "); verb {
		case "open":
			pair.handles[name] = openWithConfig(t, dsns[name], config)
		case "use":
			requireNoError(t, pair.handles[name].Use(plugin))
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

func openWithConfig(t *testing.T, dsn string, config *gorm.Config) *gorm.DB {
	t.Helper()
	db, err := gorm.Open(testdb.Of(t).Dialector(dsn), config)
	requireNoError(t, err)
	pool, err := db.DB()
	requireNoError(t, err)
	t.Cleanup(func() { _ = pool.Close() })
	return db
}

// newOrdersDatabase returns a new database, and an independent handle for checking its rows.
func newOrdersDatabase(t *testing.T) (dsn string, observer *gorm.DB) {
	t.Helper()
	dsn = testdb.Of(t).DSN(t)
	return dsn, openDB(t, dbOptions{dsn: dsn})
}

func newPlugin() gorm.Plugin { return idempotency.New(testdb.Configure(idempotency.Config{})) }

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
	return db.Connection(func(conn *gorm.DB) error { return viaDo(conn, id, handler) })
}

func TestHandlesWriteWhereTheyDoWithoutThePlugin(t *testing.T) {
	t.Parallel()
	eachOpenOrder(t, func(t *testing.T, o openOrder) {
		dsnA, inA := newOrdersDatabase(t)
		dsnB, inB := newOrdersDatabase(t)
		run := func(plugin gorm.Plugin, enter entryPoint) (rows [2][]string) {
			pair := o.open(t, plugin, dsnA, dsnB)
			for name, db := range pair.handles {
				requireNoError(t, errors.Join(
					db.Create(&order{Event: name}).Error,
					db.Transaction(func(tx *gorm.DB) error { return insertOrder(tx, name+" transaction") }),
					db.Connection(func(conn *gorm.DB) error { return insertOrder(conn, name+" connection") }),
				))
			}
			for _, name := range o.registered {
				requireNoError(t, enter(pair.handles[name], "e", func(tx *gorm.DB) error {
					other := pair.handles[otherHandle[name]].WithContext(tx.Statement.Context)
					return insertOrder(tx, name+" read "+queryValue[string](t, other, "SELECT min(event) FROM orders"))
				}))
			}
			for i, db := range []*gorm.DB{inA, inB} {
				requireNoError(t, db.Model(&order{}).Order("event").Pluck("event", &rows[i]).Error)
				mustExec(t, db, "DELETE FROM orders")
			}
			return rows
		}
		want := fmt.Sprintf("%q", run(noPlugin{}, viaPlainTransaction))
		if got := fmt.Sprintf("%q", run(newPlugin(), viaDo)); got != want {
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
		pair := o.open(t, newPlugin(), dsnA, dsnB)
		entries := map[string]entryPoint{"connection": viaConnection}
		maps.Copy(entries, entryPoints)
		for _, name := range o.registered {
			db := pair.handles[name]
			for entry, enter := range entries {
				id := name + "-" + entry
				write := func(db *gorm.DB) error { return db.Create(&order{Event: id}).Error }
				for _, failure := range []error{errRollback, nil, nil} {
					requireFailure(t, enter(db, id, func(tx *gorm.DB) error {
						store := globalHandle(db, tx)
						return errors.Join(write(tx), write(store), store.Transaction(write), store.Connection(write),
							onGoroutine(func() error { return write(db.WithContext(tx.Statement.Context)) }), failure)
					}), failure)
				}
				assertOrderCount(t, observers[name], id, 5)
				assertOrderCount(t, observers[otherHandle[name]], id, 0)

				foreign := id + "-foreign"
				_ = enter(db, foreign, func(tx *gorm.DB) error {
					return insertOrder(globalHandle(pair.handles[otherHandle[name]], tx), foreign)
				})
				assertOrderCount(t, observers[name], foreign, 0)
			}
		}
	})
}

func TestSharedConfigIsReported(t *testing.T) {
	t.Parallel()
	eachOpenOrder(t, func(t *testing.T, o openOrder) {
		dsnA, inA := newOrdersDatabase(t)
		dsnB, inB := newOrdersDatabase(t)
		pair := o.open(t, newPlugin(), dsnA, dsnB)
		for _, name := range []string{"a", "b"} {
			db := pair.handles[name]
			requireNoError(t, viaDo(db, "own", func(tx *gorm.DB) error { return insertOrder(globalHandle(db, tx), name) }))
			write := func(db *gorm.DB) error { return insertOrder(db, otherHandle[name]) }
			for kind, use := range map[string]func(other *gorm.DB) error{
				"statement":   write,
				"transaction": func(other *gorm.DB) error { return other.Transaction(write) },
				"connection":  func(other *gorm.DB) error { return other.Connection(write) },
				"call":        func(other *gorm.DB) error { return viaDo(other, "inner", write) },
			} {
				err := viaDo(db, kind, func(tx *gorm.DB) error { return use(globalHandle(pair.handles[otherHandle[name]], tx)) })
				isReported := errors.Is(err, idempotency.ErrRefused) && strings.Contains(err.Error(), sharedConfigAdvice)
				if !isReported {
					t.Errorf("%s in a handler of %s: got %v, want a refusal with the advice", kind, name, err)
				}
			}
		}
		assertOrderCount(t, inA, "b", 0)
		assertOrderCount(t, inB, "a", 0)
		assertAdviceCount(t, pair.logs, 1)
	})
}

func TestConnectionFromOutsideTheHandlerJoins(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn, observer := newOrdersDatabase(t)
		logs := &logRecorder{}
		db := openWithConfig(t, dsn, &gorm.Config{Logger: logs})
		requireNoError(t, db.Use(newPlugin()))
		requireNoError(t, db.Connection(func(conn *gorm.DB) error {
			conn = conn.Session(&gorm.Session{NewDB: true})
			rows, err := conn.Raw("SELECT 1 UNION ALL SELECT 2").Rows()
			requireNoError(t, err)
			defer rows.Close()
			for _, failure := range []error{errRollback, nil} {
				if !rows.Next() {
					t.Error("the connection has lost its rows")
				}
				assertError(t, viaDo(db, "e", func(*gorm.DB) error { return errors.Join(writeOrder(conn), failure) }), failure)
			}
			return rows.Err()
		}))
		assertOrderCount(t, observer, "e", 1)
		assertAdviceCount(t, logs, 0)
	}, testdb.GoroutineFallback)
}

// forEachRow calls fn for each of 20 rows, while they are being read from a connection of db.
func forEachRow(t *testing.T, db *gorm.DB, fn func(conn *gorm.DB, id string)) {
	t.Helper()
	const query = "WITH RECURSIVE series (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM series WHERE n < 20) SELECT n FROM series"
	requireNoError(t, db.Connection(func(conn *gorm.DB) error {
		conn = conn.Session(&gorm.Session{NewDB: true})
		rows, err := conn.Raw(query).Rows()
		requireNoError(t, err)
		defer rows.Close()
		for rows.Next() {
			var id string
			requireNoError(t, rows.Scan(&id))
			fn(conn, id)
		}
		return rows.Err()
	}))
}

func TestConnectionKeepsItsRowsWithAReusedConfig(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		dsn, observer := newOrdersDatabase(t)
		config := &gorm.Config{Logger: logger.Discard, Plugins: map[string]gorm.Plugin{"idempotency": newPlugin()}}
		earlier, err := openWithConfig(t, dsn, config).DB()
		requireNoError(t, errors.Join(err, earlier.Close()))
		db := openWithConfig(t, dsn, config)

		forEachRow(t, db, func(conn *gorm.DB, id string) {
			requireNoError(t, enter(db, id, func(tx *gorm.DB) error { return writeOrder(globalHandle(conn, tx)) }))
		})
		assertOrderCount(t, observer, "e", 20)
	})
}

// The connection is the only one of its pool, and is busy, so neither can be queried.
func TestConnectionOfAnotherHandleJoinsOnlyItsOwnDatabase(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn, observer := newOrdersDatabase(t)
		elsewhere, otherObserver := newOrdersDatabase(t)
		for otherDSN, want := range map[string]error{dsn: nil, elsewhere: idempotency.ErrRefused} {
			other := openWithConfig(t, otherDSN, &gorm.Config{Logger: logger.Discard})
			pool, err := other.DB()
			requireNoError(t, err)
			pool.SetMaxOpenConns(1)
			db := openSharing(t, dsn, other)
			requireNoError(t, db.Use(newPlugin()))

			forEachRow(t, other, func(conn *gorm.DB, _ string) {
				requireError(t, viaDo(db, rand.Text(), func(tx *gorm.DB) error { return writeOrder(globalHandle(conn, tx)) }), want)
			})
		}
		assertOrderCount(t, observer, "e", 20)
		assertOrderCount(t, otherObserver, "e", 0)
	})
}

func TestUseKeepsAHandleInItsTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn, observer := newOrdersDatabase(t)
		tx := openWithConfig(t, dsn, &gorm.Config{Logger: logger.Discard}).Begin()
		requireNoError(t, tx.Use(newPlugin()))
		requireNoError(t, errors.Join(writeOrder(tx), viaDo(tx, "e", writeOrder), tx.Rollback().Error))
		assertOrderCount(t, observer, "e", 0)
		assertNoKey(t, observer, "s", "e")
	})
}

func TestHandleJoinsAnExclusiveTransactionWithoutWAL(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := "file:" + filepath.Join(t.TempDir(), "shop.db") + "?_txlock=exclusive"
		first := openDB(t, dbOptions{dsn: dsn})
		requireNoError(t, first.AutoMigrate(&idempotency.IdempotencyKey{}))
		second := openSharing(t, dsn, first)
		requireNoError(t, viaDo(first, "e", func(tx *gorm.DB) error { return writeOrder(globalHandle(second, tx)) }))
		assertOrderCount(t, first, "e", 1)
	}, testdb.SQLite)
}

func assertAdviceCount(t *testing.T, logs *logRecorder, want int) {
	t.Helper()
	if warnings := logs.linesAt("warn"); strings.Count(fmt.Sprint(warnings), sharedConfigAdvice) != want {
		t.Errorf("got the warnings %q, want %d about the Config", warnings, want)
	}
}

// openSharing is openWithConfig with the Config of earlier, which it shares in every version of GORM.
func openSharing(t *testing.T, dsn string, earlier *gorm.DB) *gorm.DB {
	t.Helper()
	db := openWithConfig(t, dsn, earlier.Config)
	earlier.Config = db.Config
	return db
}

func TestHandlesWithOneConfigAndDatabaseJoinEachOther(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn, observer := newOrdersDatabase(t)
		requireJoin := func(id string, db, other *gorm.DB) {
			pool, err := db.DB()
			requireNoError(t, err)
			pool.SetMaxOpenConns(1)
			write := func(db *gorm.DB) error { return db.Create(&order{Event: id}).Error }
			for _, failure := range []error{errRollback, nil} {
				requireError(t, viaDo(db, id, func(tx *gorm.DB) error {
					store := globalHandle(other, tx)
					assertNoError(t, errors.Join(write(tx), store.Transaction(write), write(store), viaDo(store, "in "+id, write)))
					if seen := queryValue[int](t, store, "SELECT count(*) FROM orders WHERE event = ?", id); seen != 4 {
						t.Errorf("%s: the other handle sees %d orders, want 4", id, seen)
					}
					return failure
				}), failure)
			}
			assertOrderCount(t, observer, id, 4)
			requireNoError(t, viaDo(other, id, mustNotRun(t)))
		}

		first := openWithConfig(t, dsn, &gorm.Config{Logger: logger.Discard})
		requireNoError(t, first.Use(newPlugin()))
		requireJoin("Use between", first, openSharing(t, dsn, first))

		first = openWithConfig(t, dsn, &gorm.Config{Logger: logger.Discard})
		second := openSharing(t, dsn, first)
		requireNoError(t, first.Use(newPlugin()))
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
			first := openDB(t, dbOptions{dsn: dsns[0]})
			requireNoError(t, first.AutoMigrate(&idempotency.IdempotencyKey{}))
			second := openSharing(t, dsns[1], first)
			assertError(t, viaDo(first, "e", func(tx *gorm.DB) error { return writeOrder(globalHandle(second, tx)) }), want)
		}
	}, testdb.SQLite)
}

func TestInitialSearchPathTellsDatabasesApart(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn, admin := newOrdersDatabase(t)
		role := "role_" + strings.ToLower(rand.Text())
		mustExec(t, admin, fmt.Sprintf(`CREATE ROLE %s; CREATE SCHEMA AUTHORIZATION %[1]s; CREATE SCHEMA "A,""b"`, role))
		t.Cleanup(func() { mustExec(t, admin, fmt.Sprintf("DROP SCHEMA %s; DROP ROLE %[1]s", role)) })
		for parameter, want := range map[[2]string]error{
			{"application_name", "second"}:            nil,
			{"search_path", "public"}:                 nil,
			{"search_path", `absent,PUBLIC,"public"`}: nil,
			{"search_path", "absent"}:                 idempotency.ErrRefused,
			{"search_path", `"A,""b",public`}:         idempotency.ErrRefused,
			{"role", role}:                            idempotency.ErrRefused,
		} {
			t.Log(parameter)
			first := openDB(t, dbOptions{dsn: dsn})
			second := openSharing(t, withParameter(dsn, parameter[0], parameter[1]), first)
			assertError(t, viaDo(first, rand.Text(), func(tx *gorm.DB) error {
				mustExec(t, tx, "SET LOCAL search_path = public, information_schema")
				return writeOrder(globalHandle(second, tx))
			}), want)
		}
	}, testdb.PostgreSQL)
}

// A retry loop, or a suite of tests, reuses a Config whose earlier handles are no longer in use.
func TestConfigCanBeReused(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &logRecorder{}
		config := &gorm.Config{Logger: logs, Plugins: map[string]gorm.Plugin{"idempotency": newPlugin()}}
		for range 2 {
			dsn, observer := newOrdersDatabase(t)
			db := openWithConfig(t, dsn, config)
			for _, failure := range []error{errRollback, nil} {
				requireError(t, viaDo(db, "e", func(tx *gorm.DB) error {
					store := globalHandle(db, tx)
					return errors.Join(store.Transaction(writeOrder), store.Connection(writeOrder), failure)
				}), failure)
			}
			assertOrderCount(t, observer, "e", 2)

			pool, err := db.DB()
			requireNoError(t, errors.Join(err, pool.Close()))
			if _, err := gorm.Open(testdb.Of(t).PoolDialector(pool), config); err == nil {
				t.Fatal("opened a closed pool")
			}
		}
		assertAdviceCount(t, logs, 0)
	})
}

func TestConfigCanBeChangedAfterUse(t *testing.T) {
	t.Parallel()
	db := openOffline(t)
	config := db.Config
	requireNoError(t, db.Use(newPlugin()))
	config.CreateBatchSize = 7
	if db.CreateBatchSize != 7 {
		t.Error("the handle no longer follows its Config")
	}
}

// unreachableDialector fails before it has registered GORM's callbacks, as MySQL's does without a server.
type unreachableDialector struct{ gorm.Dialector }

func (unreachableDialector) Initialize(db *gorm.DB) error {
	db.ConnPool = nil
	return errRollback
}

// After a failed Open with its Config, GORM reports success for each statement of a handle, and sends none.
func TestHandleWithoutCallbacksClaimsNothing(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn, observer := newOrdersDatabase(t)
		config := &gorm.Config{Logger: logger.Discard}
		db := openWithConfig(t, dsn, config)
		requireNoError(t, db.Use(newPlugin()))
		_, err := gorm.Open(unreachableDialector{Dialector: db.Dialector}, config)
		requireError(t, err, errRollback)

		err = viaDo(db, "e", writeOrder)
		if db.Config != config {
			requireNoError(t, err)
			assertOrderCount(t, observer, "e", 1)
			return
		}
		requireUnsupported(t, err)
		assertNoKey(t, observer, "s", "e")
	})
}

// A copy of a handle's Config shares its map of plugins, but not its callbacks.
func TestPluginWithoutItsCallbacksIsReported(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn, _ := newOrdersDatabase(t)
		logs := &logRecorder{}
		first := openWithConfig(t, dsn, &gorm.Config{Logger: logs})
		copied := *first.Config
		second := openWithConfig(t, dsn, &copied)
		requireNoError(t, first.Use(newPlugin()))
		requireProcessed(t, second, "e")
		requireReplay(t, second, "e")
		assertAdviceCount(t, logs, 1)
	})
}

// writingValue writes an order when it is sent as an argument.
type writingValue struct{ db *gorm.DB }

func (v writingValue) Value() (driver.Value, error) { return "e", writeOrder(v.db) }

// The handler's connection is busy while the write is rejected.
func TestValuerCannotWriteThroughAnotherPool(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn, observer := newOrdersDatabase(t)
		db := openWithConfig(t, dsn, &gorm.Config{Logger: logger.Discard})
		other := openWithConfig(t, dsn, &gorm.Config{Logger: logger.Discard})
		requireNoError(t, errors.Join(db.Use(newPlugin()), other.Use(newPlugin())))
		err := viaDo(db, "e", func(tx *gorm.DB) error {
			return tx.Exec("INSERT INTO orders (event) VALUES (?)", writingValue{db: globalHandle(other, tx)}).Error
		})
		if !errors.As(err, new(*idempotency.RefusedError)) {
			t.Errorf("got %v, want a RefusedError", err)
		}
		assertOrderCount(t, observer, "e", 0)
	})
}
