package migrations

import (
	"io/fs"
	"regexp"
	"slices"
	"strings"

	"github.com/pressly/goose/v3"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// migration is an embedded file, rendered for one target.
type migration struct {
	version int64

	// name is the file's base name.
	name string

	// text is the whole file.
	text string

	// up and down are the two sections of text, without goose's annotations.
	up, down string

	// concurrent marks a file that only builds, outside a transaction, an index that the previous migration skips on
	// large tables. Only goose runs such a file, so up and down are empty. Up calls buildIndexes instead, which adapts
	// to any partitions and coordinates with other processes.
	concurrent bool
}

// isOptional reports whether Up can leave the migration to a later run. No required migration may depend on it. Up and the script
// do its work in another step, and then only record it.
func (m migration) isOptional() bool { return m.concurrent || m.version == privilegesVersion }

// title returns the file's name without its version.
func (m migration) title() string {
	_, title, _ := strings.Cut(m.name, "_")
	return title
}

// The annotations that begin the sections of a goose file.
const (
	upAnnotation   = "-- +goose Up\n"
	downAnnotation = "-- +goose Down\n"
)

var (
	indexNamePattern  = regexp.MustCompile(`\bidx_idempotency_keys_(\w+)`)
	tableNamePattern  = regexp.MustCompile(`'?\bidempotency_keys(_failures|_inbox)?\b'?`) // A quoted name is a literal for ::regclass.
	annotationPattern = regexp.MustCompile(`(?m)^-- \+goose .*\n`)
)

// migrations returns the target's migrations in ascending order.
func (t *target) migrations() []migration {
	files, err := fs.Glob(t.files, "*.sql")
	if err != nil {
		panic(err) // The pattern is valid.
	}
	var list []migration
	for _, file := range files {
		list = append(list, t.mustLoad(file))
	}
	return list
}

// mustSub returns a directory of embedded files.
func mustSub(files fs.FS, dir string) fs.FS {
	sub, err := fs.Sub(files, dir)
	if err != nil {
		panic(err) // The path is valid for every backend.
	}
	return sub
}

// mustLoad reads and renders one of the target's files. The files are embedded, so an error is a bug in this package.
func (t *target) mustLoad(file string) migration {
	content, err := fs.ReadFile(t.files, file)
	if err != nil {
		panic(err)
	}
	version, err := goose.NumericComponent(file)
	if err != nil {
		panic(err)
	}
	m := migration{version: version, name: file, text: t.render(string(content))}
	m.concurrent = strings.HasPrefix(m.text, "-- +goose NO TRANSACTION\n")
	if !m.concurrent {
		up, down, _ := strings.Cut(m.text, downAnnotation)
		m.up = respellForAtlas(stripAnnotations(up))
		m.down = stripAnnotations(down)
	}
	return m
}

// render rewrites SQL for the default table into SQL for the target. goose's ENVSUB could do that, but it reads the
// environment, where an unrelated variable could redirect a migration.
func (t *target) render(text string) string {
	text = strings.ReplaceAll(text, "\r\n", "\n") // A vendored copy on Windows may have CRLF line endings.
	text = indexNamePattern.ReplaceAllString(text, t.backend.quoteIdent(t.indexPrefix+"_$1"))

	// MySQL's catalog has a table's schema and name in separate columns.
	parts := strings.Split(text, mysqlWhereTable(store.Table{Name: store.DefaultTable}.Inbox()))
	for i, part := range parts {
		parts[i] = tableNamePattern.ReplaceAllStringFunc(part, t.renderTableName)
	}
	versionTables := strings.NewReplacer(
		"'"+DefaultVersionTable+"'", store.QuoteLiteral(t.versionTable.Quoted()),
		"'"+DefaultVersionTable+"_inbox'", store.QuoteLiteral(t.versionTable.Inbox().Quoted()),
	)
	return t.backend.applyPartitions(versionTables.Replace(strings.Join(parts, mysqlWhereTable(t.table.Inbox()))))
}

// renderTableName returns the replacement for a match of tableNamePattern.
func (t *target) renderTableName(match string) string {
	table := t.table
	switch {
	case strings.Contains(match, "_failures"):
		table = t.table.Failures()
	case strings.Contains(match, "_inbox"):
		table = t.table.Inbox()
	}
	if strings.HasPrefix(match, "'") {
		return store.QuoteLiteral(table.Quoted())
	}
	return t.quoteTable(table)
}

func (t *target) isConcurrent(version int64) bool {
	return slices.ContainsFunc(t.migrations(), func(m migration) bool { return m.version == version && m.concurrent })
}

func stripAnnotations(text string) string { return annotationPattern.ReplaceAllLiteralString(text, "") }

// respellForAtlas rewrites an option of migration 1, whose file is released and cannot change. PostgreSQL stores the value
// as it is written, and Atlas cannot read a schema that has "on".
func respellForAtlas(text string) string {
	return strings.ReplaceAll(text, "autosummarize = on", "autosummarize = true")
}
