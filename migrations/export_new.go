package migrations

import (
	"embed"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// newSchemas has a goose file for each dialect, which creates the same schema as all of its migrations in [FS].
// Another file has the plain statements that complete the inbox's first migration.
//
//go:embed new
var newSchemas embed.FS

// ExportNew is [Export] for a project that does not have the library's tables yet. It writes one goose file, which
// creates the same schema as all migrations together. With [WithInbox], that includes the inbox table.
//
// The file fails without changing anything if one of its tables already exists. On PostgreSQL, that applies to every
// schema of the search path, or only to the first one with [WithSchemaPerTenant]. Use Export for a database that [Up]
// or AutoMigrate has migrated.
//
// Once dir has an export for the table, ExportNew and Export do the same: they add only the newer migrations.
func ExportNew(dir string, opts ...Option) (written []string, err error) {
	defer wrapError(&err, "export migrations")
	e, err := planExport(dir, newOptions(opts))
	if err != nil {
		return nil, err
	}
	isFirstExport := len(e.pending) == len(e.all)
	if !isFirstExport {
		return e.write(e.separateFiles())
	}
	file, err := e.singleFile()
	if err != nil {
		return nil, err
	}
	return e.write([]exportedFile{file})
}

// singleFile returns the file that replaces all migrations. It has the marker of each, so later exports skip them.
func (e *export) singleFile() (exportedFile, error) {
	t := e.target
	schema, err := newSchemas.ReadFile("new/" + t.dialect + ".sql")
	if err != nil {
		return exportedFile{}, err
	}
	up, down := sections(t.render(string(schema)))
	tables := []store.Table{t.table, t.table.Failures()}
	if e.hasInbox {
		tables = append(tables, t.table.Inbox())
		additions, err := newSchemas.ReadFile("new/" + t.dialect + "_inbox.sql")
		if err != nil {
			return exportedFile{}, err
		}
		inboxUp, inboxDown := sections(t.inbox().migrations()[0].text)
		up = paragraphs(up, inboxUp, t.inbox().render(string(additions)))
		down = paragraphs(inboxDown, down) // If the inbox has messages, the rollback must fail before it drops the keys.
	}

	// The statements for partitions and the inbox come from migrations that accept an existing table.
	up = strings.NewReplacer("TABLE IF NOT EXISTS", "TABLE", "INDEX IF NOT EXISTS", "INDEX").Replace(up)
	up = paragraphs(up, t.backend.newTablesProtection(tables))

	header := "-- Keep the following lines. They tell later exports which of the library's migrations this file includes.\n"
	for _, m := range e.all {
		header += t.markerLine(m)
	}
	dialectGuard := "-- Fails on any other kind of database.\n" + t.backend.dialectGuard()
	text := paragraphs(header, upAnnotation+dialectGuard, t.backend.existingTablesGuard(tables), up, downAnnotation, down)
	return exportedFile{title: e.all[0].title(), text: text}, nil
}

// sections splits a goose file. Unlike the fields of a migration, its results keep the annotations around statements.
func sections(text string) (up, down string) {
	up, down, _ = strings.Cut(strings.TrimPrefix(text, upAnnotation), downAnnotation)
	return up, down
}

// paragraphs joins texts with one blank line between them.
func paragraphs(parts ...string) string {
	var trimmed []string
	for _, part := range parts {
		trimmed = append(trimmed, strings.TrimSpace(part))
	}
	return strings.Join(trimmed, "\n\n") + "\n"
}

// existingTablesMessage stays within the limits of [mysqlBackend.failIf]. Its flags are in parentheses for the same
// reason as in [wrongDialectLiteral].
const (
	existingTablesMessage = existingTablesProblem + existingTablesRemedy
	existingTablesProblem = "One of the tables already exists. Delete this file and export again. "
	existingTablesRemedy  = "If the library created the table: omit the flag (--new). If it is yours: set another name (--table and Config.Table)."
)

// existingTablesGuard checks all tables before the first is created, because MySQL cannot roll back CREATE TABLE.
func (b mysqlBackend) existingTablesGuard(tables []store.Table) string {
	var conditions []string
	for _, table := range tables {
		conditions = append(conditions, "\n  EXISTS (SELECT 1 FROM information_schema.TABLES"+mysqlWhereTable(table)+")")
	}
	return "-- Fails if one of the tables already exists.\n" + b.failIf(strings.Join(conditions, " OR"), existingTablesMessage)
}

// existingTablesGuard is only a comment, because CREATE TABLE fails and SQLite rolls the whole file back.
func (sqliteBackend) existingTablesGuard([]store.Table) string {
	return "-- If one of the tables already exists, this file fails and rolls back. Delete it, and export again: without --new\n" +
		"-- if the library created the table, or with another name in --table and Config.Table if it is yours.\n"
}
