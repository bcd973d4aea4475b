//go:build exhaustive

package storetest_test

import (
	"context"
	"database/sql"
	"regexp"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/backends"
	"github.com/gorm-idempotency/idempotency/internal/store/storetest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestContractOnCitus(t *testing.T) {
	t.Parallel()
	for _, column := range []string{"source", "event_id"} {
		t.Run("inbox by "+column, func(t *testing.T) {
			t.Parallel()
			run(t, testdb.Citus(t), citusConfig(column))
		})
	}
}

func citusConfig(inboxColumn string) storetest.Config {
	config := postgresConfig()
	config.CreateInbox = func(ctx context.Context, pool *sql.DB) error {
		if err := createInbox(ctx, pool); err != nil {
			return err
		}
		_, err := pool.ExecContext(ctx, "SELECT create_distributed_table('idempotency_keys_inbox', $1, shard_count => 4)", inboxColumn)
		return err
	}
	return config
}

// Without a cluster, the statements for Citus run on PostgreSQL, and are checked for what Citus is known to reject.
func TestContractOnSimulatedCitus(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		config := postgresConfig()
		config.NewStore = func(table store.Table) store.Store { return backends.New(table)["postgres"] }
		config.NewDatabase = newSimulatedCitus
		config.CreateInbox = createInbox
		storetest.Run(t, config)
	}, testdb.PostgreSQL)
}

func newSimulatedCitus(t *testing.T) gorm.Dialector {
	database := testdb.Of(t)
	config, err := pgx.ParseConfig(database.DSN(t))
	if err != nil {
		t.Fatal(err)
	}
	config.Tracer = citusLimits{t: t}
	pool := stdlib.OpenDB(*config)
	if _, err := pool.ExecContext(t.Context(), testdb.SimulateCitus); err != nil {
		t.Fatal(err)
	}
	return database.PoolDialector(pool)
}

var (
	usesKeyTable = regexp.MustCompile(`(FROM|JOIN|UPDATE|INTO) (public\.|")idempotency_keys\b`)

	// materializedFailures matches a part of a statement that Citus runs by itself, before the rest.
	materializedFailures = regexp.MustCompile(`^WITH f AS MATERIALIZED \(([^()]|\([^()]*\))*\)`)

	// writeWithRowIn matches an UPDATE or DELETE that compares several columns with IN and a subquery. Citus 14 can fail on
	// it, whichever of the three tables it changes.
	writeWithRowIn = regexp.MustCompile(`(?s)\b(UPDATE|DELETE)\b.*\([\w.]+(,\s*[\w.]+)+\)\s+(IN|NOT IN|= ANY)\s*\(\s*(SELECT|TABLE|WITH)\b`)

	// unsupportedByCitus has what a statement on a distributed table must not contain.
	unsupportedByCitus = map[string]*regexp.Regexp{
		"ctid":                           regexp.MustCompile(`\bctid\b`),
		"a row lock":                     regexp.MustCompile(`FOR UPDATE`),
		"a recursive CTE":                regexp.MustCompile(`RECURSIVE`),
		"an ordinary table":              regexp.MustCompile(`idempotency_keys_failures|pg_locks`),
		"an empty select list":           regexp.MustCompile(`SELECT FROM`),
		"an assignment in the time zone": regexp.MustCompile(`SET expires_at = [^\n]*claimed_at \+`),
	}
)

// citusLimits is a pgx.QueryTracer that fails the test for a statement that Citus would reject.
type citusLimits struct{ t *testing.T }

func (c citusLimits) TraceQueryStart(ctx context.Context, _ *pgx.Conn, query pgx.TraceQueryStartData) context.Context {
	// A write of failures has megabytes of values, which would take minutes to match under the race detector.
	const longestKeyStatement = 16 << 10
	start := query.SQL[:min(len(query.SQL), longestKeyStatement)]
	if writeWithRowIn.MatchString(start) {
		c.t.Errorf("got IN with several columns in a write to a table that may be distributed:\n%s", start)
	}
	if !usesKeyTable.MatchString(start) {
		return ctx
	}
	withKeys := materializedFailures.ReplaceAllString(query.SQL, "")
	for construct, pattern := range unsupportedByCitus {
		if pattern.MatchString(withKeys) {
			c.t.Errorf("got %s in a statement on a distributed table:\n%s", construct, query.SQL)
		}
	}
	return ctx
}

func (citusLimits) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}
