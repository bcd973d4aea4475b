package compat_test

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/postgres"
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

func TestStoresJoinWithThePrimaryInSources(t *testing.T) {
	t.Parallel()
	errRollback := errors.New("roll back")
	testdb.Each(t, func(t *testing.T) {
		for _, first := range []string{"idempotency", "dbresolver"} {
			for _, prepared := range []bool{false, true} {
				t.Run(fmt.Sprintf("%s first, PrepareStmt %t", first, prepared), func(t *testing.T) {
					dsn := testdb.Of(t).DSN(t)
					plugins := []gorm.Plugin{
						idempotency.New(idempotency.Config{}),
						dbresolver.Register(dbresolver.Config{Sources: separatePool(t, dsn), Replicas: separatePool(t, testdb.Of(t).DSN(t))}),
					}
					if first == "dbresolver" {
						slices.Reverse(plugins)
					}
					db := openWithPlugins(t, dsn, &gorm.Config{PrepareStmt: prepared}, plugins...)
					primary := db.Clauses(dbresolver.Write).Session(&gorm.Session{})

					for _, failure := range []error{errRollback, nil} {
						_, err := idempotency.Do(db, "s", "evt", nil, func(tx *gorm.DB) error {
							store := db.WithContext(tx.Statement.Context)
							requireNoError(t, addOrder(tx))
							assertVisibleOrders(t, store, 1)
							requireNoError(t, errors.Join(addOrder(store), addOrder(db), addOrder(primary), store.Transaction(addOrder)))
							return failure
						})
						if !errors.Is(err, failure) {
							t.Fatalf("got %v, want %v", err, failure)
						}
					}
					assertVisibleOrders(t, primary, 5)
					assertVisibleOrders(t, db, 0) // Outside a handler, it still reads from the replica.
				})
			}
		}
	})
}

func TestTransactionOnTheDefaultSourceJoins(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		resolver := dbresolver.Register(dbresolver.Config{Sources: separatePool(t, dsn)})
		db := openWithPlugins(t, dsn, &gorm.Config{}, idempotency.New(idempotency.Config{}), resolver)
		_, err := idempotency.Do(db, "s", "evt", nil, func(tx *gorm.DB) error {
			requireNoError(t, db.Clauses(dbresolver.Write).Transaction(addOrder))
			assertVisibleOrders(t, tx, 1)
			return idempotency.ErrSkip
		})
		if !errors.Is(err, idempotency.ErrSkip) {
			t.Errorf("got %v, want ErrSkip", err)
		}
		assertVisibleOrders(t, db, 0)
	})
}

// hookedPool is separatePool for PostgreSQL. It calls afterConnect before each use of the pool.
func hookedPool(t *testing.T, dsn string, afterConnect func(context.Context, *pgx.Conn) error) []gorm.Dialector {
	t.Helper()
	config, err := pgx.ParseConfig(dsn)
	requireNoError(t, err)
	pool := sql.OpenDB(stdlib.GetConnector(*config, stdlib.OptionAfterConnect(afterConnect)))
	pool.SetMaxIdleConns(-1)
	t.Cleanup(func() { _ = pool.Close() })
	return []gorm.Dialector{postgres.New(postgres.Config{Conn: pool})}
}

func TestOtherSourcesAreRejectedWithAdvice(t *testing.T) {
	t.Parallel()
	dsn := gormtest.DSN(t)
	setRole := func(ctx context.Context, conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, "SET ROLE pg_monitor")
		return err
	}
	for name, resolver := range map[string]gorm.Plugin{
		"another role":     dbresolver.Register(dbresolver.Config{Sources: hookedPool(t, dsn, setRole)}),
		"another database": dbresolver.Register(dbresolver.Config{Sources: separatePool(t, gormtest.DSN(t))}),
		"for one table":    dbresolver.Register(dbresolver.Config{Sources: separatePool(t, dsn)}, "orders"),
	} {
		db := openWithPlugins(t, dsn, &gorm.Config{}, idempotency.New(idempotency.Config{}), resolver)
		_, err := idempotency.Do(db, "s", name, nil, func(*gorm.DB) error { return addOrder(db) })
		if !errors.Is(err, idempotency.ErrRefused) || !strings.Contains(err.Error(), "omit Sources") {
			t.Errorf("%s: got %v, want ErrRefused with the advice", name, err)
		}
	}
}

// The read cannot join, so the handler may have acted on an old row.
func TestDeliveryFailsIfTheSourceCannotBeCompared(t *testing.T) {
	t.Parallel()
	dsn := gormtest.DSN(t)
	var failure error
	failOnce := func(context.Context, *pgx.Conn) error {
		defer func() { failure = nil }()
		return failure
	}
	resolver := dbresolver.Register(dbresolver.Config{Sources: hookedPool(t, dsn, failOnce)})
	db := openWithPlugins(t, dsn, &gorm.Config{}, idempotency.New(idempotency.Config{}), resolver)
	read := func(*gorm.DB) error { return db.Find(new([]order)).Error }

	failure = net.ErrClosed
	if _, err := idempotency.Do(db, "s", "evt", nil, read); !idempotency.Transient(err) {
		t.Errorf("got %v, want a transient error", err)
	}
	_, err := idempotency.Do(db, "s", "evt", nil, read)
	requireNoError(t, err)
}

func TestResolverDoesNotMoveAnotherHandlesRead(t *testing.T) {
	t.Parallel()
	config := &gorm.Config{}
	other := openWithPlugins(t, gormtest.DSN(t), config)
	requireNoError(t, addOrder(other))
	dsn := gormtest.DSN(t)
	resolver := dbresolver.Register(dbresolver.Config{Replicas: separatePool(t, dsn)}, "reports")
	db := openWithPlugins(t, dsn, config, idempotency.New(idempotency.Config{}), resolver)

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
	config := &gorm.Config{Plugins: map[string]gorm.Plugin{"idempotency": idempotency.New(idempotency.Config{})}}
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
