package transactions

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"strings"
	"sync/atomic"
	"testing"

	client "github.com/go-sql-driver/mysql"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// simulatedGalera makes a single server look like a Galera node, which rolls back without an error when it first prepares
// a contested statement. tests/system/clusters has the real conflicts.
type simulatedGalera struct {
	driver.Connector

	rolledBack atomic.Bool
}

const contested = " /* contested */"

type simulatedGaleraConn struct {
	fixture.ContextualConn

	node *simulatedGalera
}

func (g *simulatedGalera) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := g.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	return simulatedGaleraConn{ContextualConn: conn.(fixture.ContextualConn), node: g}, nil
}

func (c simulatedGaleraConn) PrepareContext(ctx context.Context, query string) (driver.Stmt, error) {
	if strings.HasSuffix(query, contested) && !c.node.rolledBack.Swap(true) {
		if _, err := c.ExecContext(ctx, "ROLLBACK", nil); err != nil {
			return nil, err
		}
	}
	return c.Prepare(strings.Replace(query, "SELECT CASE\n", "SELECT CASE WHEN TRUE THEN 'galera'\n", 1))
}

func openSimulatedGalera(t *testing.T, dsn string) *gorm.DB {
	t.Helper()
	connector, err := client.MySQLDriver{}.OpenConnector(dsn)
	fixture.RequireNoError(t, err)
	pool := sql.OpenDB(&simulatedGalera{Connector: connector})
	t.Cleanup(func() { pool.Close() })
	db, err := gorm.Open(testdb.Of(t).PoolDialector(pool), &gorm.Config{Logger: logger.Discard})
	fixture.RequireNoError(t, err)
	fixture.RequireNoError(t, db.Use(newPlugin(t)))
	if !strings.Contains(fixture.QueryValue[string](t, db, "SELECT VERSION()"), "MariaDB") {
		t.Skip("only MariaDB hides a rollback")
	}
	return db
}

func TestPreparingCallerIsRejectedOnGalera(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openSimulatedGalera(t, testdb.Of(t).InboxDSN(t))
		in, err := inbox.New(db, inbox.Config{})
		fixture.RequireNoError(t, err)
		fixture.RequireNoError(t, fixture.ViaDo(db, "stored", func(*gorm.DB) error { return nil }))

		tx := db.Begin()
		defer tx.Rollback()
		for name, err := range map[string]error{
			"Do":      fixture.ViaDo(tx, "e", fixture.WriteOrder),
			"DoBatch": fixture.EntryPoints["DoBatch"](tx, "e", fixture.WriteOrder),
			"Add":     in.Add(tx, inbox.Message{Source: "s", ID: "e"}),
			"Forget":  idempotency.Forget(t.Context(), tx, "s", "stored"),
		} {
			if !errors.Is(err, idempotency.ErrUnsupported) || !strings.Contains(err.Error(), "interpolateParams=true") {
				t.Errorf("%s: got %v, want ErrUnsupported with the remedy", name, err)
			}
		}
		_, err = idempotency.Replay(tx, "s", "stored", nil)
		fixture.RequireNoError(t, err)
		fixture.RequireNoError(t, tx.Commit().Error)
	}, testdb.MySQL)
}

func TestHiddenRollbackIsAConflict(t *testing.T) {
	t.Parallel()
	testHiddenRollback(t, 0, func(tx *gorm.DB) error {
		return tx.Raw("SELECT count(*) FROM orders WHERE event = ?"+contested, "e").Scan(new(int)).Error
	})
}

// MariaDB does this before 10.6.21, 10.11.11 and 11.4.5.
func TestRollbackHiddenByAWriteIsAConflict(t *testing.T) {
	t.Parallel()
	testHiddenRollback(t, 1, func(tx *gorm.DB) error {
		return tx.Exec("INSERT INTO orders (event) VALUES (?)"+contested, "e").Error
	})
}

// testHiddenRollback sends a contested statement between two writes. inserted is the number of orders that it adds.
func testHiddenRollback(t *testing.T, inserted int64, send func(tx *gorm.DB) error) {
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		if strings.HasSuffix(t.Name(), "/joined") {
			t.Skip("see TestPreparingCallerIsRejectedOnGalera")
		}
		dsn, observer := newOrdersDatabase(t)
		db := openSimulatedGalera(t, dsn)

		var results []error
		handler := func(tx *gorm.DB) error {
			first := fixture.WriteOrder(tx)
			result := send(tx)
			results = append(results, result)
			return errors.Join(first, result, fixture.WriteOrder(tx))
		}
		if err := enter(db, "e", handler); err != nil { // Some entry points retry by themselves.
			fixture.RequireNoError(t, enter(db, "e", handler))
		}
		if len(results) != 2 || !idempotency.Transient(results[0]) {
			t.Errorf("the statement returned %v, want a transient error and then none", results)
		}
		fixture.AssertOrderCount(t, observer, "e", 2+inserted)
	}, testdb.MySQL)
}
