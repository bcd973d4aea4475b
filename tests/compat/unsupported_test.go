package compat_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// A read-only server, such as a standby, rejects the claim. It does so even for an existing key, because its data may
// be older than the primary's. lib/pq is not tested: it begins every transaction with READ WRITE, which overrides the
// setting. A real standby rejects that BEGIN with SQLSTATE 0A000.
func TestReadOnlyServerIsRejected(t *testing.T) {
	t.Parallel()
	for _, d := range drivers {
		if d.libpq {
			continue
		}
		dsn := gormtest.DSN(t)
		_, err := idempotency.Do(openWithOrders(t, dsn, gorm.Config{}), "s", "existing", nil, placeOrder("existing"))
		requireNoError(t, err)
		db := open(t, d.dialector(withParams(dsn, "default_transaction_read_only=on")), gorm.Config{})
		requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
		for _, event := range []string{"existing", "new"} {
			deliver := func(db *gorm.DB) error {
				_, err := idempotency.Do(db, "s", event, nil, mustNotRun(t))
				requireNoVerdict(t, err)
				if d.sqlState(err) != "25006" {
					t.Errorf("%s: got %v, want SQLSTATE 25006", d.name, err)
				}
				return err
			}
			_ = deliver(db)
			_ = db.Transaction(deliver)
		}
		// Read-only operations work.
		_, err = idempotency.Lookup(t.Context(), db, "s", "existing")
		requireNoError(t, errors.Join(err, idempotency.CheckSchema(t.Context(), db)))
	}
}

func TestPoolWithoutTransactionsIsRejected(t *testing.T) {
	t.Parallel()
	connector, err := pgxCacheStatement.connect(gormtest.DSN(t))
	requireNoError(t, err)
	pool := sql.OpenDB(connector)
	withoutBegin := &struct{ gorm.ConnPool }{ConnPool: pool}
	db, err := gorm.Open(postgres.New(postgres.Config{Conn: withoutBegin}), &gorm.Config{DisableAutomaticPing: true})
	requireNoError(t, err)
	requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
	_, err = idempotency.Do(db, "s", "evt", nil, mustNotRun(t))
	requireNoVerdict(t, err)
	if want := "cannot begin a transaction"; !strings.Contains(err.Error(), want) {
		t.Errorf("got %v, want an error containing %q", err, want)
	}
	requireNoError(t, pool.Close())
}

// oldServer makes a server report version 11, because no real server of that version is available.
type oldServer struct{ driver.Connector }

type oldConn struct{ *stdlib.Conn }

func (c oldServer) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := c.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	return oldConn{Conn: conn.(*stdlib.Conn)}, nil
}

func (c oldConn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	return c.Conn.QueryContext(ctx, strings.ReplaceAll(query, "pg_catalog.current_setting('server_version_num')", "'110022'"), args)
}

func TestServerBefore12IsRejected(t *testing.T) {
	t.Parallel()
	connector, err := pgxCacheStatement.connect(gormtest.DSN(t))
	requireNoError(t, err)
	pool := sql.OpenDB(oldServer{Connector: connector})
	db := open(t, postgres.New(postgres.Config{Conn: pool}), gorm.Config{})
	requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
	for _, err := range []error{idempotency.CheckSchema(t.Context(), db), migrations.Up(t.Context(), pool)} {
		if !errors.Is(err, idempotency.ErrSchema) || !strings.Contains(err.Error(), "12 or newer") {
			t.Errorf("got %v, want an ErrSchema that requires version 12", err)
		}
	}
}
