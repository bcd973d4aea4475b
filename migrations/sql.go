package migrations

import (
	"embed"
	"fmt"
	"io/fs"
	"path"
	"regexp"
	"strings"

	"github.com/pressly/goose/v3"
)

// FS holds the migrations as goose SQL files, for the default table: those of PostgreSQL, and in the folders mysql and
// sqlite those of the others. [Up] needs none of it: it is for applications that run these migrations with a tool of
// their own. A file annotated with NO TRANSACTION must run outside a transaction, one statement at a time.
//
//go:embed *.sql mysql/*.sql sqlite/*.sql
var FS embed.FS

// SQL returns every migration as one transaction of plain SQL, for whoever may not, or will not, let a program change
// the schema: psql runs it, as does any other client that takes several statements. It opens no database.
//
// It ends as [Up] does: the version table is created and the migrations are recorded in it, so that an Up by another
// role finds nothing to do. On a table that has been migrated it changes nothing. It takes its turn among processes
// that call Up. Unlike Up it cannot look first: run [Validate] afterwards, and name a schema if the search path has
// several, since an unqualified name means the first one.
//
// A transaction cannot build an index concurrently, so an upgraded table of more than 8 MB still lacks its index on
// expires_at afterwards. [Warnings] returns the statement to run.
//
// For MySQL and SQLite, see [WithDialect], it is single statements, which may run again.
//
// The only errors are those of bad options.
func SQL(opts ...Option) (text string, err error) {
	defer explain(&err, "migration SQL")
	t, err := newTarget(gather(opts))
	if err != nil {
		return "", err
	}
	return t.on.script(), nil
}

func (t onPostgres) script() (text string) {
	text = "BEGIN;\n" + t.createVersions() + annotation.ReplaceAllLiteralString(t.conflictGuard(), "")
	for _, m := range t.migrations() {
		if m.concurrent {
			text += t.recordIfIndexed(m.version)
			continue
		}
		// What is recorded is passed over, since CREATE INDEX keeps deliveries waiting also IF the index EXISTS.
		text += fmt.Sprintf("DO $version$ BEGIN IF NOT EXISTS (SELECT 1 FROM %s WHERE version_id = %d) THEN\n%s%sEND IF; END $version$;\n",
			t.versions.Quoted(), m.version, m.up, record(t.versions.Quoted(), m.version))
	}
	return text + "COMMIT;\n"
}

// recordIfIndexed returns SQL that records a version if the table has its index on expires_at.
func (t onPostgres) recordIfIndexed(version int64) string {
	return fmt.Sprintf(`DO $version$ BEGIN IF EXISTS (
  SELECT FROM pg_catalog.pg_index JOIN pg_catalog.pg_attribute ON attrelid = indrelid AND attnum = indkey[0]
  WHERE indrelid = pg_catalog.to_regclass(%s) AND attname = 'expires_at' AND indisvalid) THEN
%sEND IF; END $version$;
`, literal(t.table.Quoted()), record(t.versions.Quoted(), version))
}

// turn begins each transaction that changes anything. Whoever comes second waits in the server until the first has
// committed, and then finds its work done: every migration says IF NOT EXISTS or the like, and a version is inserted
// only if it is missing.
//
//   - A transaction-level lock, unlike goose's session locker, also works behind PgBouncer in transaction mode, where
//     the unlock may reach another server connection. goose's table locker needs a second connection, and a lease that
//     a killed process leaves behind has to expire.
//   - READ COMMITTED is asked for, since a role's default may differ: a REPEATABLE READ transaction would have its
//     snapshot from before the wait, and record the version twice.
//   - The number is the first 8 bytes of the SHA-256 of this package's import path. It is not goose's default lock,
//     which an application's own goose run may hold while it calls Up.
//   - A server finds out that a process was killed when it answers it, unless it is told to look. Until then the turn
//     would be taken. PostgreSQL 14 and later can look, on Linux.
//
// What cannot run in a transaction, as CREATE INDEX CONCURRENTLY, must not begin with this, because a waiter's snapshot
// would stall it: see buildIndexes.
const turn = `SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
SELECT pg_catalog.set_config(name, '1s', true) FROM pg_catalog.pg_settings
  WHERE name = 'client_connection_check_interval' AND pg_catalog.version() LIKE '%linux%';
SELECT pg_catalog.pg_advisory_xact_lock(8295383109394550928);
`

// migration is one of the files, for one table.
type migration struct {
	version  int64
	name     string // of the file
	text     string // all of it
	up, down string // without goose's annotations

	// concurrent marks a file that only builds, outside a transaction, an index that the previous migration skips on
	// large tables. Only goose runs such a file, so up and down are empty. Up calls buildIndexes instead, which adapts
	// to any partitions and coordinates with other processes.
	concurrent bool
}

var (
	indexWord  = regexp.MustCompile(`\bidx_idempotency_keys_(\w+)`)
	tableWord  = regexp.MustCompile(`'?\bidempotency_keys(_failures)?\b'?`) // in quotes it is a text, for ::regclass
	annotation = regexp.MustCompile(`(?m)^-- \+goose .*\n`)
)

// migrations renders the files for the table. goose could do it by ENVSUB, but that reads the environment, where a
// variable that happens to be set would redirect a migration.
func (t *target) migrations() (list []migration) {
	files, err := fs.Glob(FS, path.Join(t.folder, "*.sql"))
	if err != nil {
		panic(err) // the files are a part of the program
	}
	for _, name := range files {
		content, err := FS.ReadFile(name)
		if err != nil {
			panic(err)
		}
		version, err := goose.NumericComponent(name)
		if err != nil {
			panic(err)
		}
		m := migration{version: version, name: path.Base(name), text: t.render(string(content))}
		m.concurrent = strings.HasPrefix(m.text, "-- +goose NO TRANSACTION\n")
		if !m.concurrent {
			up, down, _ := strings.Cut(m.text, "-- +goose Down\n")
			m.up = annotation.ReplaceAllLiteralString(up, "")
			m.down = annotation.ReplaceAllLiteralString(down, "")
		}
		list = append(list, m)
	}
	return list
}

func (t *target) render(text string) string {
	text = strings.ReplaceAll(text, "\r\n", "\n") // of a vendored copy on Windows
	text = indexWord.ReplaceAllString(text, t.on.QuoteIdent(t.indexes+"_$1"))
	text = tableWord.ReplaceAllStringFunc(text, func(word string) string {
		if strings.HasSuffix(word, "_failures") {
			return t.table.Failures().Quoted()
		}
		if strings.HasPrefix(word, "'") {
			return literal(t.table.Quoted())
		}
		return t.quoted(t.table)
	})
	if t.partitions == 0 {
		return text
	}
	return t.partitionIndex(t.partitionTable(text))
}
