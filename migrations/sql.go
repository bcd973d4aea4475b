package migrations

import "embed"

// FS holds the migrations as goose SQL files for the default table. PostgreSQL's are in the root, and the others in the
// directories mysql and sqlite. It is for applications that run the migrations with their own tool; callers of [Up] do
// not need it. A file annotated with NO TRANSACTION must run outside a transaction, one statement at a time.
//
// It does not include the migrations of [WithInbox]. Use [Export] or [SQL] for those.
//
// Run the files with the version table idempotency_goose_version, because goose would skip those whose numbers your own
// migrations have. Unlike [Up], they do not check whether you have your own table named idempotency_keys, which a rollback
// would drop.
//
//go:embed *.sql mysql/*.sql sqlite/*.sql
var FS embed.FS

// SQL returns all migrations as one transaction of plain SQL, for deployments in which a program must not change the
// schema. Run it with psql, or any other client that accepts several statements. SQL does not connect to a database.
//
// The script has the same result as [Up]. It creates the version table and records the migrations, so a later Up by
// another role has nothing to do. It changes nothing on a table that is already migrated, and it is serialized with
// concurrent calls of Up. Unlike Up, it does not validate the table: run [Warnings] afterwards.
//
// A transaction cannot build an index concurrently, so an upgraded table of more than 8 MB still lacks its index on
// expires_at afterwards, and such an inbox its indexes for ordering keys. [Warnings] returns the statements to run.
//
// For MySQL and SQLite (see [WithDialect]), the script consists of separate statements that are safe to rerun. SQLite
// cannot add a column conditionally, so its statements for the inbox's ordering keys are in a comment at the end.
//
// SQL returns an error only for invalid options.
func SQL(opts ...Option) (text string, err error) {
	defer wrapError(&err, "migration SQL")
	o := newOptions(opts)
	t, err := newTarget(o)
	if err != nil {
		return "", err
	}
	var inboxScript string
	if o.inbox {
		inboxScript = t.inbox().script()
	}
	return t.backend.script(inboxScript), nil
}
