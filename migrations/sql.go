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

// SQL returns all migrations as one script of plain SQL, for psql or [other migration tools]. The script has the same result as
// [Up], including the records in the version table, and is safe to rerun. On PostgreSQL, it is one transaction. SQL does not
// connect to a database, and returns an error only for invalid options.
//
// The script does not validate the tables, so run [Warnings] afterwards. On PostgreSQL, an upgraded table of more than 8 MB still
// lacks its new indexes, and Warnings returns the statements that build them.
//
// SQLite cannot add a column conditionally. If an existing inbox table lacks the columns for ordering keys, the script fails with
// "no such column", and a comment in it has the statements to run first.
//
// [other migration tools]: https://github.com/gorm-idempotency/idempotency/blob/main/docs/reference/schema.md#other-migration-tools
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
