package demo

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"
	"gorm.io/gorm/schema"

	"github.com/gorm-idempotency/idempotency/internal/tooling/dsn"
	"github.com/gorm-idempotency/idempotency/internal/tooling/pgserver"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// maxConnections is what the demo takes of a server that others use too.
const maxConnections = 16

const keysTable = "idempotency_keys"

// database is a schema of the demo's own, in the user's database or on a server of its own. Every table is named with
// the schema, because a pooler may not let a connection choose its search path.
type database struct {
	pool    *sql.DB
	orm     *gorm.DB
	config  *pgx.ConnConfig
	schema  string // "": nothing is made yet
	version string
	server  *pgserver.Server // nil: the user's
}

// open finds the database and makes the schema, with the library's table and the shop's.
func (d *database) open(ctx context.Context, name string, screen Screen) (err error) {
	if name == "" {
		d.server, err = pgserver.Start(ctx, pgserver.Options{Tell: func(what string) { screen.printf("%s\n", what) }})
		if errors.Is(err, pgserver.ErrNoPrograms) || errors.Is(err, pgserver.ErrUnsupported) {
			return fmt.Errorf("%w with --dsn", err)
		}
		if err != nil {
			return err
		}
		name = d.server.DSN("postgres")
	}
	if d.config, err = dsn.Parse(name); err != nil {
		return err
	}
	d.pool = stdlib.OpenDB(*d.config)
	d.pool.SetMaxOpenConns(maxConnections)
	d.pool.SetMaxIdleConns(maxConnections)
	if err := d.pool.QueryRowContext(ctx, `SELECT split_part(current_setting('server_version'), ' ', 1)`).Scan(&d.version); err != nil {
		return err
	}
	d.schema = "idempotency_demo_" + strings.ToLower(rand.Text()[:8]) // needs no quoting
	if _, err := d.pool.ExecContext(ctx, `CREATE SCHEMA `+d.schema); err != nil {
		return fmt.Errorf("create a schema of the demo's own: %w", err)
	}
	if err := migrations.Up(ctx, d.pool, migrations.WithTable(d.schema+"."+keysTable)); err != nil {
		return err
	}
	d.orm, err = gorm.Open(postgres.New(postgres.Config{Conn: d.pool}), &gorm.Config{
		NamingStrategy: schema.NamingStrategy{TablePrefix: d.schema + "."},
		Logger:         logger.Discard, // the demo's handlers fail on purpose
	})
	if err != nil {
		return err
	}
	return d.orm.WithContext(ctx).AutoMigrate(&Order{}, &Payment{})
}

func (d *database) describe() string {
	if d.server != nil {
		return "PostgreSQL " + d.version + " in a temporary folder, until the demo ends"
	}
	return fmt.Sprintf("%s at %s:%d, in the schema %s until the demo ends", d.config.Database, d.config.Host, d.config.Port, d.schema)
}

// psql shows the table of keys. The password of a user's DSN is not printed.
func (d *database) psql() string {
	name := fmt.Sprintf("host=%s port=%d user=%s dbname=%s", d.config.Host, d.config.Port, d.config.User, d.config.Database)
	if d.server != nil {
		name = d.server.DSN("postgres")
	}
	return fmt.Sprintf("psql '%s' \\\n    -x -c 'TABLE %s.%s'", name, d.schema, keysTable)
}

// close drops the schema and stops what was started. It may be called on a database that was not opened, or by half.
func (d *database) close() (err error) {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	if d.pool != nil {
		if d.server == nil && d.schema != "" { // else it goes with the server
			if _, err = d.pool.ExecContext(ctx, `DROP SCHEMA IF EXISTS `+d.schema+` CASCADE`); err != nil {
				err = fmt.Errorf("the demo's schema is still there, drop it with DROP SCHEMA %s CASCADE: %w", d.schema, err)
			}
		}
		err = errors.Join(err, d.pool.Close())
	}
	if d.server != nil {
		err = errors.Join(err, d.server.Stop())
	}
	return err
}

// Rows are an event's rows in the database.
type Rows struct{ Orders, Payments, Keys int }

func (r Rows) String() string {
	return fmt.Sprintf("%d orders, %d payments and %d keys", r.Orders, r.Payments, r.Keys)
}

// count counts each event's rows.
func (d *database) count(ctx context.Context) (map[string]Rows, error) {
	var events []struct {
		EventID string
		Rows
	}
	err := d.orm.WithContext(ctx).Raw(strings.ReplaceAll(`
SELECT event_id, sum(o) AS orders, sum(p) AS payments, sum(k) AS keys FROM (
  SELECT event_id, 1 AS o, 0 AS p, 0 AS k FROM demo.orders
  UNION ALL SELECT event_id, 0, 1, 0 FROM demo.payments
  UNION ALL SELECT event_id, 0, 0, 1 FROM demo.idempotency_keys
) AS rows GROUP BY event_id`, "demo.", d.schema+".")).Scan(&events).Error
	counted := map[string]Rows{}
	for _, e := range events {
		counted[e.EventID] = e.Rows
	}
	return counted, err
}
