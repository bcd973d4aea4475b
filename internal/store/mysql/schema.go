package mysql

import (
	"context"
	"database/sql"
	"slices"
	"strings"

	"gorm.io/gorm"
	"gorm.io/gorm/schema"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// columnTypes has the type of each column. Strings are stored as bytes: a text type would treat evt_A as evt_a, or
// "a " as "a", and its contents would depend on the connection's character set.
var columnTypes = map[string]string{
	"source":          "varbinary(255)",
	"event_id":        "varbinary(1024)",
	"payload_digest":  "varbinary(1100)",
	"response_status": "smallint",
	"response_header": "longblob",
	"response_raw":    "longblob",
	"claimed_at":      "datetime(6)",
	"completed_at":    "datetime(6)",
	"expires_at":      "datetime(6)",
}

// ConfigureModel implements store.Store.
func (*Store) ConfigureModel(_ *gorm.DB, model *schema.Schema) {
	sqlbase.SetColumnTypes(model, columnTypes)
}

// CheckSchema implements store.Store. It also checks the server's version and the session's settings.
func (s *Store) CheckSchema(ctx context.Context, e store.Executor) error {
	_, err := s.inspect(ctx, e)
	return err
}

// inspect is CheckSchema, and also returns the kind of cluster that the server belongs to.
func (s *Store) inspect(ctx context.Context, e store.Executor) (store.Cluster, error) {
	database := sql.NullString{String: s.table.Schema, Valid: s.table.Schema != ""}
	args := slices.Repeat([]any{database, s.table.Name}, 3)
	rows, err := s.keys.FindProblems(ctx, e, ProblemsQuery(), args...)
	if err != nil {
		return store.NoCluster, err
	}
	cluster := store.NoCluster
	var problems []string
	for _, row := range rows {
		if name, isCluster := strings.CutPrefix(row, clusterRowPrefix); isCluster {
			cluster = store.Cluster(name)
		} else {
			problems = append(problems, row)
		}
	}
	return cluster, sqlbase.ProblemsError(s.table, problems)
}

// clusterRowPrefix begins the row of ProblemsQuery that is not a problem.
const clusterRowPrefix = "cluster: "

// ProblemsQuery returns the query that yields one message for each reason that a table cannot be used. On a cluster,
// one more row names its kind, which saves a round trip. The arguments are the table's database, or NULL for the
// current one, and its name, repeated three times.
func ProblemsQuery() string {
	const whereTable = " WHERE TABLE_SCHEMA = COALESCE(?, DATABASE()) AND TABLE_NAME = ?"
	wantedType := "CASE COLUMN_NAME"
	for _, column := range []string{"source", "event_id", "payload_digest", "response_header", "response_raw"} {
		wantedType += " WHEN '" + column + "' THEN '" + columnTypes[column] + "'"
	}
	wantedType += " END"
	return `SELECT CAST('the server is too old: MySQL 8 or MariaDB 10.6 is required' AS BINARY)
  FROM DUAL WHERE 1 /*!80000 - 1*/ /*M!100600 - 1*/
UNION ALL SELECT 'connections must use the default autocommit and completion_type settings'
  FROM DUAL WHERE NOT @@autocommit OR @@completion_type <> 'NO_CHAIN'
UNION ALL SELECT 'character_set_connection differs from character_set_client, which can alter event IDs: set charset in the DSN instead'
  FROM DUAL WHERE @@character_set_connection <> @@character_set_client
UNION ALL SELECT CAST(CONCAT('its engine is ', COALESCE(ENGINE, 'none'), ': want InnoDB') AS BINARY)
  FROM information_schema.TABLES` + whereTable + ` AND NOT ENGINE <=> 'InnoDB'
UNION ALL SELECT CONCAT('its column ', CAST(COLUMN_NAME AS BINARY), ' is ', COLUMN_TYPE, ': want ', ` + wantedType + `)
  FROM information_schema.COLUMNS` + whereTable + ` AND CAST(COLUMN_TYPE AS BINARY) <> ` + wantedType + `
UNION ALL SELECT CAST(CONCAT('` + clusterRowPrefix + `', kind) AS BINARY) FROM (` + clusterQuery + `) AS cluster WHERE kind <> ''
UNION ALL SELECT 'it must have the primary key (source, event_id) and no other unique index'
  FROM information_schema.STATISTICS` + whereTable + ` AND NON_UNIQUE = 0
  HAVING COUNT(*) <> 2 OR SUM(INDEX_NAME = 'PRIMARY' AND COLUMN_NAME IN ('source', 'event_id') AND SUB_PART IS NULL) <> 2`
}
