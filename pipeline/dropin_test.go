package pipeline

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

// newDialector is the type of New and postgres.New.
type newDialector = func(postgres.Config) gorm.Dialector

// requireSame requires that an application observes the same with New as with postgres.New, each on a new database.
func requireSame(t *testing.T, observe func(newDialector newDialector, dsn string) []any) {
	t.Helper()
	testpg.Require(t)
	want := observe(postgres.New, NewDatabase(t))
	got := observe(New, NewDatabase(t))
	if len(got) != len(want) {
		t.Fatalf("got %v, want %v as with postgres.New", got, want)
	}
	for i := range want {
		if fmt.Sprint(got[i]) != fmt.Sprint(want[i]) {
			t.Errorf("observation %d: got %v, want %v as with postgres.New", i, got[i], want[i])
		}
	}
}

// inHandlers runs use with a store's handle in three deliveries, because pgx prepares a statement in the first.
func inHandlers(t *testing.T, db *gorm.DB, use func(store *gorm.DB)) {
	t.Helper()
	for event := range 3 {
		_, err := idempotency.Do(db, "s", fmt.Sprint(event), nil, func(tx *gorm.DB) error {
			use(db.WithContext(tx.Statement.Context))
			return idempotency.Respond(tx, 400, nil) // Otherwise a failed write would not commit.
		})
		must(t, err)
	}
}

func describeError(err error) string { return fmt.Sprintf("%T %v", err, err) }

func TestSameDialector(t *testing.T) {
	t.Parallel()
	requireSame(t, func(newDialector newDialector, dsn string) []any {
		dialector := newDialector(postgres.Config{DSN: dsn})
		db, pool := openDialector(t, dialector)
		typed, ok := db.Dialector.(*postgres.Dialector)
		if !ok {
			t.Fatalf("got a %T, want a *postgres.Dialector", db.Dialector)
		}
		_, reopened := openDialector(t, dialector)
		_, copied := openDialector(t, db.Dialector)
		must(t, pool.Close())
		_, badDSN := gorm.Open(newDialector(postgres.Config{DSN: "port=none"}), &gorm.Config{Logger: logger.Discard})
		_, badDriver := gorm.Open(newDialector(postgres.Config{DriverName: "none"}), &gorm.Config{Logger: logger.Discard})
		dryRun, err := gorm.Open(newDialector(postgres.Config{}), &gorm.Config{DryRun: true, DisableAutomaticPing: true})
		must(t, err)
		return []any{
			typed.DSN == dsn, typed.Conn, fmt.Sprintf("%T", db.Migrator()), db.NamingStrategy, reopened.Ping(), copied.Ping(),
			describeError(badDSN), describeError(badDriver), dryRun.Find(&[]order{}).Statement.SQL.String(),
		}
	})
}

// redactingDialector is an application's wrapper that keeps arguments out of the log.
type redactingDialector struct{ gorm.Dialector }

func (redactingDialector) Explain(query string, _ ...any) string { return query }

func TestSameWrappedDialector(t *testing.T) {
	t.Parallel()
	requireSame(t, func(newDialector newDialector, dsn string) []any {
		db, _ := openDialector(t, redactingDialector{Dialector: newDialector(postgres.Config{DSN: dsn})})
		return []any{db.Explain("SELECT $1", "secret")}
	})
}

func TestSamePool(t *testing.T) {
	t.Parallel()
	requireSame(t, func(newDialector newDialector, dsn string) []any {
		var connects, resets int
		options := []stdlib.OptionOpenDB{
			stdlib.OptionAfterConnect(func(context.Context, *pgx.Conn) error { connects++; return nil }),
			stdlib.OptionResetSession(func(context.Context, *pgx.Conn) error { resets++; return nil }),
		}
		db, pool := openDialector(t, newDialector(postgres.Config{DSN: dsn, OptionOpenDB: options}))
		pool.SetMaxOpenConns(1)
		must(t, deliver(db, "evt"))
		seen := []any{pool.Driver() == stdlib.GetDefaultDriver(), pool.Stats(), connects, resets > 0}

		pool.SetConnMaxLifetime(time.Nanosecond)
		must(t, pool.Ping())
		seen = append(seen, pool.Stats(), connects)

		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		defer cancel()
		_, err := pool.ExecContext(ctx, "SELECT pg_sleep(60)")
		return append(seen, errors.Is(err, context.DeadlineExceeded), pool.Ping(), pool.Close(), pool.Ping(), pool.Stats().OpenConnections)
	})
}

type failingValuer struct{}

func (failingValuer) Value() (driver.Value, error) { return nil, errors.New("no value") }

func TestSameErrorsOfWrites(t *testing.T) {
	t.Parallel()
	for _, mode := range []string{"cache_statement", "cache_describe", "describe_exec", "exec", "simple_protocol"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			requireSame(t, func(newDialector newDialector, dsn string) (seen []any) {
				config, err := pgx.ParseConfig(dsn)
				must(t, err)
				parsed, err := pgx.ParseConfig("default_query_exec_mode=" + mode)
				must(t, err)
				config.DefaultQueryExecMode = parsed.DefaultQueryExecMode
				db, pool := openDialector(t, newDialector(postgres.Config{DriverName: "pgx", DSN: stdlib.RegisterConnConfig(config)}))
				pool.SetMaxOpenConns(1)
				must(t, db.Exec("CREATE TABLE counts (n int2 CHECK (n > 0))").Error)
				const insert = "INSERT INTO counts VALUES (?)"
				inHandlers(t, db, func(store *gorm.DB) {
					for _, bad := range []any{1 << 20, struct{}{}, failingValuer{}, -1} {
						for _, value := range []any{1, bad} {
							seen = append(seen,
								describeError(store.Exec(insert, value).Error),
								describeError(store.Raw(insert+" RETURNING n", value).Scan(new(int)).Error))
						}
					}
				})
				var rows int64
				must(t, db.Table("counts").Count(&rows).Error)
				return append(seen, rows)
			})
		})
	}
}

// pgx accepts the name of a prepared statement in place of SQL, and rewrites a query with named arguments.
func TestSameNamesInWrites(t *testing.T) {
	t.Parallel()
	requireSame(t, func(newDialector newDialector, dsn string) (seen []any) {
		db, pool := openDialector(t, newDialector(postgres.Config{DSN: dsn}))
		pool.SetMaxOpenConns(1)
		single, err := pool.Conn(t.Context())
		must(t, err)
		must(t, single.Raw(func(raw any) error {
			_, err := raw.(interface{ Conn() *pgx.Conn }).Conn().Prepare(t.Context(), "place", "INSERT INTO orders (event_id) VALUES ($1)")
			return err
		}))
		must(t, single.Close())
		inHandlers(t, db, func(store *gorm.DB) {
			seen = append(seen, store.Exec("place", "evt").RowsAffected)
			named := gorm.Expr("INSERT INTO orders (event_id) VALUES (@event)", pgx.NamedArgs{"event": "evt"})
			seen = append(seen, store.Exec("?", named).RowsAffected)
		})
		requireOrders(t, db, "evt", 6)
		return seen
	})
}

func TestSameRowsOfWrites(t *testing.T) {
	t.Parallel()
	requireSame(t, func(newDialector newDialector, dsn string) (seen []any) {
		db, pool := openDialector(t, newDialector(postgres.Config{DSN: dsn}))
		pool.SetMaxOpenConns(1)
		inHandlers(t, db, func(store *gorm.DB) {
			rows, err := store.Raw(`INSERT INTO orders (event_id) VALUES (?) RETURNING id, 'v'::varchar(9), '2024-02-29'::timestamp(3),
				'{"a": 1}'::jsonb, '6ba7b810-9dad-11d1-80b4-00c04fd430c8'::uuid, NULL::json`, "evt").Rows()
			must(t, err)
			defer rows.Close()
			types, err := rows.ColumnTypes()
			must(t, err)
			for _, column := range types {
				seen = append(seen, fmt.Sprintf("%+v", *column))
			}
			var row struct {
				id       string
				text     []byte
				at       sql.NullTime
				document map[string]int
				uuid     [16]byte
				null     []int
			}
			for rows.Next() {
				seen = append(seen, rows.Scan(&row.id, &row.text, &row.at, &row.document, &row.uuid, &row.null), fmt.Sprint(row))
			}
			must(t, rows.Err())
		})
		return seen
	})
}

// insertCounter is a pgx.QueryTracer that is not a pgx.BatchTracer.
type insertCounter struct{ atomic.Int64 }

func (c *insertCounter) TraceQueryStart(ctx context.Context, _ *pgx.Conn, data pgx.TraceQueryStartData) context.Context {
	if strings.HasPrefix(data.SQL, "INSERT") {
		c.Add(1)
	}
	return ctx
}

func (*insertCounter) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}

func TestSameStatementsInQueryTracer(t *testing.T) {
	t.Parallel()
	requireSame(t, func(newDialector newDialector, dsn string) []any {
		var inserts insertCounter
		trace := stdlib.OptionBeforeConnect(func(_ context.Context, config *pgx.ConnConfig) error {
			config.Tracer = &inserts
			return nil
		})
		db, _ := openDialector(t, newDialector(postgres.Config{DSN: dsn, OptionOpenDB: []stdlib.OptionOpenDB{trace}}))
		inHandlers(t, db, func(store *gorm.DB) { must(t, store.Create(&order{}).Error) })
		return []any{inserts.Load()}
	})
}
