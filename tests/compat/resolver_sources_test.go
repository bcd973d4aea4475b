package compat_test

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"
	"gorm.io/plugin/dbresolver"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// openWithPlugins opens a database with an orders table, and registers the plugins in order.
func openWithPlugins(t *testing.T, dsn string, config *gorm.Config, plugins ...gorm.Plugin) *gorm.DB {
	t.Helper()
	config.Logger = logger.Discard
	db, err := gorm.Open(testdb.Of(t).Dialector(dsn), config)
	requireNoError(t, err)
	pool, err := db.DB()
	requireNoError(t, err)
	t.Cleanup(func() { _ = pool.Close() })
	requireNoError(t, db.AutoMigrate(&order{}))
	for _, plugin := range plugins {
		requireNoError(t, db.Use(plugin))
	}
	return db
}

// separatePool returns a dialector for dbresolver, which never closes the pools that it opens.
func separatePool(t *testing.T, dsn string) []gorm.Dialector {
	t.Helper()
	pool, err := openWithPlugins(t, dsn, &gorm.Config{}).DB()
	requireNoError(t, err)
	return []gorm.Dialector{testdb.Of(t).PoolDialector(pool)}
}

func addOrder(db *gorm.DB) error { return db.Create(&order{Event: rand.Text()}).Error }

func assertVisibleOrders(t *testing.T, db *gorm.DB, want int64) {
	t.Helper()
	var got int64
	if err := db.Model(&order{}).Count(&got).Error; err != nil || got != want {
		t.Errorf("got %d orders and error %v, want %d", got, err, want)
	}
}

// adviceCounter is a logger that counts the warnings about dbresolver.
type adviceCounter struct {
	logger.Interface

	count int
}

const resolverAdvice = "omit Sources"

func (l *adviceCounter) Warn(_ context.Context, message string, args ...any) {
	l.count += strings.Count(fmt.Sprintf(message, args...), resolverAdvice)
}

func TestPrimaryInSourcesIsReportedWithItsRemedy(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, first := range []string{"idempotency", "dbresolver"} {
			dsn := testdb.Of(t).DSN(t)
			warnings := &adviceCounter{Interface: logger.Discard}
			deliver := func(sources []gorm.Dialector, wantVisible int64) error {
				resolver := dbresolver.Register(dbresolver.Config{Sources: sources, Replicas: separatePool(t, dsn)})
				plugins := []gorm.Plugin{idempotency.New(testdb.Configure(t, idempotency.Config{})), resolver}
				if first == "dbresolver" {
					slices.Reverse(plugins)
				}
				db := openWithPlugins(t, dsn, &gorm.Config{}, plugins...).Session(&gorm.Session{Logger: warnings})
				_, err := idempotency.Do(db, "s", "evt", nil, func(tx *gorm.DB) error {
					requireNoError(t, addOrder(tx))
					assertVisibleOrders(t, db, wantVisible)
					assertVisibleOrders(t, db.WithContext(tx.Statement.Context), wantVisible)
					return addOrder(db)
				})
				return err
			}

			err := deliver(separatePool(t, dsn), 0)
			if !errors.Is(err, idempotency.ErrRefused) || !strings.Contains(err.Error(), resolverAdvice) {
				t.Errorf("%s first: got %v, want ErrRefused with the advice", first, err)
			}
			requireNoError(t, deliver(nil, 1))
			if warnings.count != 1 {
				t.Errorf("%s first: got %d warnings about the reads, want 1", first, warnings.count)
			}
		}
	})
}

func TestWarningAboutSourcesKeepsTheirRotation(t *testing.T) {
	t.Parallel()
	dsn := gormtest.DSN(t)
	policy := &countingPolicy{}
	resolver := dbresolver.Register(dbresolver.Config{
		Sources:  slices.Concat(separatePool(t, dsn), separatePool(t, dsn)),
		Replicas: separatePool(t, dsn),
		Policy:   policy,
	})
	db := openWithPlugins(t, dsn, &gorm.Config{}, idempotency.New(testdb.Configure(t, idempotency.Config{})), resolver)

	_, err := idempotency.Do(db, "s", "evt", nil, func(*gorm.DB) error {
		assertVisibleOrders(t, db, 0) // This read logs the warning.
		policy.choices = 0
		assertVisibleOrders(t, db, 0)
		return nil
	})
	if err != nil || policy.choices != 1 {
		t.Errorf("got %d choices of a source and error %v, want 1", policy.choices, err)
	}
}

type countingPolicy struct{ choices int }

func (p *countingPolicy) Resolve(pools []gorm.ConnPool) gorm.ConnPool {
	p.choices++
	return pools[0]
}

func TestGormtestAcceptsStoresWithReplicas(t *testing.T) {
	t.Parallel()
	deliver := func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		id := strconv.Itoa(event)
		return idempotency.Do(db.WithContext(ctx), "s", id, nil, func(*gorm.DB) error {
			if err := db.Create(&order{Event: id}).Error; err != nil {
				return err
			}
			return db.Take(&order{}, "event = ?", id).Error
		})
	}
	deliverOne := func(db *gorm.DB) error {
		_, err := deliver(t.Context(), db, 0)
		return err
	}
	tools := map[string]func(*testing.T, *gorm.DB){
		"Hammer":            func(t *testing.T, db *gorm.DB) { gormtest.Hammer(t, db, deliver, gormtest.WithEvents(3)) },
		"CrashPoints":       func(t *testing.T, db *gorm.DB) { gormtest.CrashPoints(t, db, deliver) },
		"RequireSingleConn": func(t *testing.T, db *gorm.DB) { gormtest.RequireSingleConn(t, db, deliverOne) },
		"Record":            func(t *testing.T, db *gorm.DB) { requireNoError(t, deliverOne(gormtest.Record(t, db).DB())) },
		"Record with Write": func(t *testing.T, db *gorm.DB) {
			recorded := gormtest.Record(t, db).DB()
			_, err := idempotency.Do(recorded.Clauses(dbresolver.Write), "s", "evt", nil, func(*gorm.DB) error {
				requireNoError(t, addOrder(recorded))
				assertVisibleOrders(t, recorded, 1)
				return nil
			})
			requireNoError(t, err)
		},
	}
	testdb.Each(t, func(t *testing.T) {
		for name, tool := range tools {
			for _, prepares := range []bool{false, true} {
				t.Run(fmt.Sprintf("%s/PrepareStmt=%t", name, prepares), func(t *testing.T) {
					dsn := testdb.Of(t).DSN(t)
					resolver := dbresolver.Register(dbresolver.Config{Replicas: separatePool(t, dsn)})
					tool(t, openWithPlugins(t, dsn, &gorm.Config{PrepareStmt: prepares}, idempotency.New(testdb.Configure(t, idempotency.Config{})), resolver))
				})
			}
		}
	})
}

func TestResolverDoesNotMoveAnotherHandlesRead(t *testing.T) {
	t.Parallel()
	config := &gorm.Config{}
	other := openWithPlugins(t, gormtest.DSN(t), config)
	requireNoError(t, addOrder(other))
	dsn := gormtest.DSN(t)
	resolver := dbresolver.Register(dbresolver.Config{Replicas: separatePool(t, dsn)}, "reports")
	db := openWithPlugins(t, dsn, config, idempotency.New(testdb.Configure(t, idempotency.Config{})), resolver)

	_, err := idempotency.Do(db, "s", "evt", nil, func(*gorm.DB) error {
		assertVisibleOrders(t, other, 1)
		return nil
	})
	requireNoError(t, err)
}

func TestPreloadFromAResolverSourceJoinsWithAReusedConfig(t *testing.T) {
	t.Parallel()
	type event struct {
		ID     string
		Orders []order `gorm:"foreignKey:Event"`
	}
	sourceDSN := gormtest.DSN(t)
	execute(t, connect(t, sourceDSN), "CREATE TABLE events AS SELECT 'evt' AS id")
	dsn := gormtest.DSN(t)
	config := &gorm.Config{Plugins: map[string]gorm.Plugin{"idempotency": idempotency.New(testdb.Configure(t, idempotency.Config{}))}}
	openWithPlugins(t, dsn, config)
	db := openWithPlugins(t, dsn, config, dbresolver.Register(dbresolver.Config{Sources: separatePool(t, sourceDSN)}, "events"))

	var found event
	_, err := idempotency.Do(db, "s", "evt", nil, func(tx *gorm.DB) error {
		return errors.Join(tx.Create(&order{Event: "evt"}).Error, db.Preload("Orders").Take(&found).Error)
	})
	if err != nil || len(found.Orders) != 1 {
		t.Errorf("got %+v, %v; want one order", found, err)
	}
}

// A handler reads from the primary. The chain's next statement is outside a handler, so dbresolver decides again.
func TestKeptChainReturnsToTheReplica(t *testing.T) {
	t.Parallel()
	eachPluginOrder(t, func(t *testing.T, db *gorm.DB) {
		requireNoError(t, addOrder(db))
		for _, c := range []struct {
			chain       *gorm.DB
			wantOutside int64
		}{
			{db.Table("orders"), 0},
			{db.Table("orders").Clauses(dbresolver.Read), 0},
			{db.Table("orders").Clauses(dbresolver.Write), 1},
		} {
			for range 2 {
				_, err := idempotency.Do(db, "s", rand.Text(), nil, func(*gorm.DB) error {
					assertVisibleOrders(t, c.chain, 1)
					return nil
				})
				requireNoError(t, err)
				assertVisibleOrders(t, c.chain, c.wantOutside)
			}
		}
	})
}

func TestReadOnlyTransactionOnAReplicaSelectsATenant(t *testing.T) {
	t.Parallel()
	eachPluginOrder(t, func(t *testing.T, db *gorm.DB) {
		selectTenant := map[string]string{"postgres": "SET LOCAL app.tenant = 'a'", "mysql": "SET @tenant = 'a'", "sqlite": "PRAGMA user_version"}
		_, err := idempotency.Do(db, "s", "evt", nil, func(tx *gorm.DB) error {
			return db.WithContext(tx.Statement.Context).Clauses(dbresolver.Read).Transaction(func(own *gorm.DB) error {
				return errors.Join(own.Exec(selectTenant[db.Name()]).Error, own.Find(&[]order{}).Error)
			}, &sql.TxOptions{ReadOnly: true})
		})
		requireNoError(t, err)
	})
}

// If dbresolver was registered first, its source is the bare pool, whose transactions would not join.
func TestTransactionsOfABatchJoinWithReplicas(t *testing.T) {
	t.Parallel()
	eachPluginOrder(t, func(t *testing.T, db *gorm.DB) {
		requireNoError(t, addOrder(db))
		errRollback := errors.New("rollback")
		_, err := idempotency.Do(db, "s", "evt", nil, func(tx *gorm.DB) error {
			requireNoError(t, db.FindInBatches(&[]order{}, 10, func(batch *gorm.DB, _ int) error {
				begun := batch.Begin()
				return errors.Join(addOrder(begun), begun.Commit().Error, batch.Transaction(addOrder),
					batch.CreateInBatches([]order{{Event: "a"}, {Event: "b"}}, 1).Error)
			}).Error)
			assertVisibleOrders(t, tx, 5)
			return errRollback
		})
		if !errors.Is(err, errRollback) {
			t.Errorf("got error %v, want %v", err, errRollback)
		}
		assertVisibleOrders(t, db.Clauses(dbresolver.Write), 1)
	})
}

// eachPluginOrder runs a test with dbresolver before and after the plugin, with and without PrepareStmt. The replica stays empty.
func eachPluginOrder(t *testing.T, test func(t *testing.T, db *gorm.DB)) {
	t.Helper()
	testdb.Each(t, func(t *testing.T) {
		for _, first := range []string{"idempotency", "dbresolver"} {
			for _, prepared := range []bool{false, true} {
				t.Run(fmt.Sprintf("%s first, PrepareStmt %t", first, prepared), func(t *testing.T) {
					t.Parallel()
					resolver := dbresolver.Register(dbresolver.Config{Replicas: separatePool(t, testdb.Of(t).DSN(t))})
					plugins := []gorm.Plugin{idempotency.New(testdb.Configure(t, idempotency.Config{})), resolver}
					if first == "dbresolver" {
						slices.Reverse(plugins)
					}
					test(t, openWithPlugins(t, testdb.Of(t).DSN(t), &gorm.Config{PrepareStmt: prepared}, plugins...))
				})
			}
		}
	})
}

func TestCallOnASourceOfAResolverUnderAnyKey(t *testing.T) {
	t.Parallel()
	resolver := dbresolver.Register(dbresolver.Config{Sources: separatePool(t, gormtest.DSN(t))}, "archive")
	config := &gorm.Config{Plugins: map[string]gorm.Plugin{"resolver": resolver}}
	db := openWithPlugins(t, gormtest.DSN(t), config, idempotency.New(idempotency.Config{}))

	_, err := idempotency.Do(db.Clauses(dbresolver.Use("archive"), dbresolver.Write), "s", "evt", nil, addOrder)
	requireNoError(t, err)
	assertVisibleOrders(t, db, 0)
}
