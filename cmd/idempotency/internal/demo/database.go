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

// maxConnections limits the demo's pool, because the server may be shared.
const maxConnections = 16

const keysTable = "idempotency_keys"

// database is the demo's private schema, in the user's database or on a server that the demo started. Table names are
// always schema-qualified, because a connection pooler may not allow setting the search path.
type database struct {
	pool    *sql.DB
	orm     *gorm.DB
	config  *pgx.ConnConfig
	schema  string // It is empty until the demo is about to create the schema.
	version string
	server  *pgserver.Server // It is nil if the user provided the database.
}

// open connects to the database and creates the schema. If dataSource is empty, it starts a server first.
func (d *database) open(ctx context.Context, dataSource string, screen Screen) error {
	if dataSource == "" {
		if err := d.startServer(ctx, screen); err != nil {
			return err
		}
		dataSource = d.server.DSN("postgres")
	}
	if err := d.connect(ctx, dataSource); err != nil {
		return err
	}
	return d.createSchema(ctx)
}

func (d *database) startServer(ctx context.Context, screen Screen) error {
	server, err := pgserver.Start(ctx, pgserver.Options{Tell: func(message string) { screen.printf("   %s\n", message) }})
	if errors.Is(err, pgserver.ErrNoPrograms) || errors.Is(err, pgserver.ErrUnsupported) {
		return fmt.Errorf("%w with --dsn", err)
	}
	if err != nil {
		return err
	}
	d.server = server
	return nil
}

func (d *database) connect(ctx context.Context, dataSource string) error {
	config, err := dsn.Parse(dataSource)
	if err != nil {
		return err
	}
	d.config = config
	d.pool = stdlib.OpenDB(*d.config)
	d.pool.SetMaxOpenConns(maxConnections)
	d.pool.SetMaxIdleConns(maxConnections)
	err = d.pool.QueryRowContext(ctx, `SELECT split_part(current_setting('server_version'), ' ', 1)`).Scan(&d.version)
	return dsn.ExplainPostgresError(ctx, err)
}

// createSchema creates the demo's schema with the library's tables and the application's.
func (d *database) createSchema(ctx context.Context) error {
	d.schema = "idempotency_demo_" + strings.ToLower(rand.Text()[:8]) // This needs no quoting.
	if _, err := d.pool.ExecContext(ctx, `CREATE SCHEMA `+d.schema); err != nil {
		return fmt.Errorf("create the demo schema: %w", err)
	}
	if err := migrations.Up(ctx, d.pool, migrations.WithTable(d.schema+"."+keysTable), migrations.WithInbox()); err != nil {
		return err
	}
	orm, err := gorm.Open(postgres.New(postgres.Config{Conn: d.pool}), &gorm.Config{
		NamingStrategy: schema.NamingStrategy{TablePrefix: d.schema + "."},
		Logger:         logger.Discard, // The demo's handlers fail on purpose.
	})
	if err != nil {
		return err
	}
	d.orm = orm
	return d.orm.WithContext(ctx).AutoMigrate(&Order{}, &Payment{}, &Invoice{})
}

func (d *database) describe() string {
	if d.server != nil {
		return "PostgreSQL " + d.version + ", a temporary server"
	}
	return fmt.Sprintf("%s at %s:%d, temporary schema %s", d.config.Database, d.config.Host, d.config.Port, d.schema)
}

// psqlCommand returns a command that prints the idempotency_keys table. It omits the password of a user's DSN.
func (d *database) psqlCommand() string {
	dataSource := fmt.Sprintf("host=%s port=%d user=%s dbname=%s", d.config.Host, d.config.Port, d.config.User, d.config.Database)
	if d.server != nil {
		dataSource = d.server.DSN("postgres")
	}
	return fmt.Sprintf("psql '%s' \\\n    -x -c 'TABLE %s.%s'", dataSource, d.schema, keysTable)
}

// close drops the schema and stops the server, if the demo started one. It is safe to call if open failed or never ran.
func (d *database) close() error {
	var err error
	if d.pool != nil {
		err = errors.Join(d.dropSchema(), d.pool.Close())
	}
	if d.server != nil {
		err = errors.Join(err, d.server.Stop())
	}
	return err
}

// dropSchema drops the demo's schema from a user's database. On the demo's own server, it is removed with the server.
func (d *database) dropSchema() error {
	if d.server != nil || d.schema == "" {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	if _, err := d.pool.ExecContext(ctx, `DROP SCHEMA IF EXISTS `+d.schema+` CASCADE`); err != nil {
		return fmt.Errorf("drop the demo schema: %w; remove it with DROP SCHEMA %s CASCADE", err, d.schema)
	}
	return nil
}

// Rows counts an event's rows in each table.
type Rows struct{ Orders, Payments, Keys int }

func (r Rows) String() string {
	return countOf(r.Orders, "order") + ", " + countOf(r.Payments, "payment") + " and " + countOf(r.Keys, "idempotency key")
}

// count returns the row counts by event ID.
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
	if err != nil {
		return nil, err
	}
	counts := map[string]Rows{}
	for _, e := range events {
		counts[e.EventID] = e.Rows
	}
	return counts, nil
}
