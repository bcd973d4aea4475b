package testdb

import (
	"crypto/rand"
	"database/sql"
	"net/url"
	"os"
	"strings"
	"testing"

	"github.com/go-sql-driver/mysql"

	"github.com/gorm-idempotency/idempotency/migrations"
)

// These environment variables name clusters that are already running.
const (
	citusVariable        = "IDEMPOTENCY_TEST_CITUS_DSN"
	mysqlClusterVariable = "IDEMPOTENCY_TEST_MYSQL_CLUSTER_DSN"
)

// Citus returns PostgreSQL on the Citus coordinator in IDEMPOTENCY_TEST_CITUS_DSN, whose database must have the
// extension. Each test gets its own schema, with a distributed idempotency_keys table. Citus skips the test if the
// variable is not set.
func Citus(t testing.TB) Database {
	t.Helper()
	clusterDSN(t, citusVariable)
	database := databases["postgres"]
	database.DSN = func(t testing.TB) string {
		t.Helper()
		dsn := migrated(t, "pgx", CitusSchema(t))
		execute(t, "pgx", dsn, "SELECT create_distributed_table('idempotency_keys', 'event_id', shard_count => 4)")
		return dsn
	}
	database.InboxDSN = withInbox("pgx", database.DSN)
	return database
}

// CitusSchema creates an empty schema on the cluster of [Citus], and returns a DSN that has it as its search path.
func CitusSchema(t testing.TB) string {
	t.Helper()
	coordinator := clusterDSN(t, citusVariable)
	schema := uniqueName()
	execute(t, "pgx", coordinator, "CREATE SCHEMA "+schema)
	t.Cleanup(func() { execute(t, "pgx", coordinator, "DROP SCHEMA "+schema+" CASCADE") })

	parsed, err := url.Parse(coordinator)
	if err != nil || parsed.Scheme == "" {
		return coordinator + " search_path=" + schema
	}
	parsed.RawQuery = strings.TrimPrefix(parsed.RawQuery+"&search_path="+schema, "&")
	return parsed.String()
}

// MySQLCluster returns MySQL on the Galera or Group Replication node in IDEMPOTENCY_TEST_MYSQL_CLUSTER_DSN. Each test
// gets its own database, so the user needs the CREATE and DROP privileges. MySQLCluster skips the test if the variable
// is not set.
func MySQLCluster(t testing.TB) Database {
	t.Helper()
	node := clusterDSN(t, mysqlClusterVariable)
	config, err := mysql.ParseDSN(node)
	if err != nil {
		t.Fatalf("%s: %v", mysqlClusterVariable, err)
	}
	database := databases["mysql"]
	database.DSN = func(t testing.TB) string {
		t.Helper()
		own := config.Clone()
		own.DBName = uniqueName()
		own.ParseTime = true
		execute(t, "mysql", node, "CREATE DATABASE "+own.DBName+" CHARACTER SET utf8mb4")
		t.Cleanup(func() { execute(t, "mysql", node, "DROP DATABASE "+own.DBName) })
		return migrated(t, "mysql", own.FormatDSN())
	}
	database.InboxDSN = withInbox("mysql", database.DSN)
	return database
}

func withInbox(driver string, create creator) creator {
	return func(t testing.TB) string {
		t.Helper()
		return migrated(t, driver, create(t), migrations.WithInbox())
	}
}

func clusterDSN(t testing.TB, variable string) string {
	t.Helper()
	dsn := os.Getenv(variable)
	if dsn == "" {
		t.Skipf("%s is not set", variable)
	}
	return dsn
}

func uniqueName() string { return "test_" + strings.ToLower(rand.Text()) }

// execute runs a statement on a new connection. It takes no context, so that it also works in a cleanup function.
func execute(t testing.TB, driver, dsn, statement string) {
	t.Helper()
	pool, err := sql.Open(driver, dsn)
	if err != nil {
		t.Fatal(err)
	}
	defer pool.Close()
	if _, err := pool.Exec(statement); err != nil {
		t.Fatalf("%s: %v", statement, err)
	}
}

// SimulateCitus is a script that makes the library treat the idempotency_keys table of an ordinary PostgreSQL
// database as distributed. The table itself acts as the only shard. A table can be moved to pg_catalog, but not created there.
const SimulateCitus = `CREATE TABLE pg_dist_partition AS
  SELECT 'idempotency_keys'::regclass AS logicalrelid, 1 AS colocationid, 's'::"char" AS repmodel;
ALTER TABLE pg_dist_partition SET SCHEMA pg_catalog;
CREATE FUNCTION pg_catalog.run_command_on_shards(shard regclass, command text, OUT success boolean, OUT result text)
LANGUAGE plpgsql AS $$ BEGIN
  EXECUTE format(command, shard) INTO result;
  success := true;
END $$`
