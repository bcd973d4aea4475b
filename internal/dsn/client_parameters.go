package dsn

import (
	"maps"
	"regexp"

	"github.com/jackc/pgx/v5"
)

// clientParameter matches the DSN parameters that only tune another PostgreSQL client: pgxpool, pgx v4, lib/pq, libpq or
// golang-migrate. Parameters that select or authenticate the server, such as hostaddr and sslcrl, must not be ignored.
var clientParameter = regexp.MustCompile(`^(pool_\w+|prefer_simple_protocol|statement_cache_mode|` +
	`binary_parameters|disable_prepared_binary_result|fallback_application_name|keepalives\w*|x-[\w-]+)$`)

// removeClientParameters removes the parameters of other clients, which pgx would send to the server as settings.
//
// Applications use some of them to avoid named prepared statements behind PgBouncer. Then pgx must avoid those too.
func removeClientParameters(config *pgx.ConnConfig) {
	parameters := config.RuntimeParams
	avoidsPrepare := isOn(parameters["binary_parameters"]) ||
		isOn(parameters["prefer_simple_protocol"]) ||
		parameters["statement_cache_mode"] == "describe"
	if avoidsPrepare && config.DefaultQueryExecMode == pgx.QueryExecModeCacheStatement {
		config.DefaultQueryExecMode = pgx.QueryExecModeExec
	}
	maps.DeleteFunc(parameters, func(name, _ string) bool { return clientParameter.MatchString(name) })
}
