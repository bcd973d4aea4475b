package migrations

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/pressly/goose/v3"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Export writes the migrations as goose files into dir, the directory of the application's own migrations, and returns
// the paths that it wrote. It creates dir if necessary. Use [WithDialect] for MySQL, MariaDB and SQLite. For a new
// project, [ExportNew] writes a single file instead.
//
// The files are numbered to run after the existing ones. They get timestamps in UTC, like those of goose create, unless
// the newest file in dir has a sequential number.
//
// Export skips migrations that dir already has for the same table, even if they were renamed. Run it again after each
// upgrade of the library to add the new ones. Unless [WithPartitions] is given, the new files use the same partitioning
// as the earlier ones.
//
// Export fails if two files in dir have the same migration for the same table, as after a merge of two branches that each
// exported it. Rolling back the second copy could drop the table.
//
// The application's goose runs and records the files, so [WithVersionTable] has no effect and [Up] is not needed. Like
// Up, they fail if PostgreSQL's search path is ambiguous: see [WithSchemaPerTenant].
func Export(dir string, opts ...Option) (written []string, err error) {
	defer wrapError(&err, "export migrations")
	e, err := planExport(dir, newOptions(opts))
	if err != nil {
		return nil, err
	}
	return e.write(e.separateFiles())
}

// export describes what an application's directory has, and what it lacks.
type export struct {
	target   *target
	hasInbox bool
	dir      string
	existing []gooseFile

	// all holds the migrations that the options select, and pending those of them that are not in dir.
	all, pending []migration
}

// planExport reads dir, which it creates if necessary.
func planExport(dir string, o options) (*export, error) {
	t, err := newTarget(o)
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil { //nolint:gosec // A source directory.
		return nil, err
	}
	existing, err := readGooseFiles(dir)
	if err != nil {
		return nil, err
	}
	locations, err := findExported(existing)
	if err != nil {
		return nil, err
	}
	previous, exported, err := t.exportedPartitions(locations)
	if err != nil {
		return nil, err
	}
	if exported {
		t.partitions = cmp.Or(t.partitions, previous)
		t.repartitioned = t.partitions != previous
	}
	all := t.exportedMigrations()
	if o.inbox {
		all = append(all, t.inbox().exportedMigrations()...)
	}
	pending, err := t.notExported(locations, all)
	if err != nil {
		return nil, err
	}
	return &export{target: t, hasInbox: o.inbox, dir: dir, existing: existing, all: all, pending: pending}, nil
}

// exportedFile is a goose file that has no version yet.
type exportedFile struct {
	// title is the part of the file's name after the version.
	title string
	text  string
}

// separateFiles returns one file for each pending migration.
func (e *export) separateFiles() []exportedFile {
	var files []exportedFile
	for _, m := range e.pending {
		files = append(files, exportedFile{title: m.title(), text: e.target.markerLine(m) + m.text})
	}
	return files
}

// write numbers the files to run after the existing ones, and returns the paths that it wrote.
func (e *export) write(files []exportedFile) (written []string, err error) {
	versions := nextVersions(e.existing, len(files), time.Now())
	for i, file := range files {
		path := filepath.Join(e.dir, versions[i]+"_"+file.title)
		if err := os.WriteFile(path, []byte(file.text), 0o644); err != nil { //nolint:gosec // A source file.
			return written, err
		}
		written = append(written, path)
	}
	return written, nil
}

// gooseFile is a migration in the application's directory.
type gooseFile struct {
	path    string
	version int64

	// digits is the length of the version in the file's name, including leading zeros.
	digits int
}

// readGooseFiles returns the migrations in dir, ordered by version.
func readGooseFiles(dir string) ([]gooseFile, error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	var files []gooseFile
	for _, entry := range entries {
		version, err := goose.NumericComponent(entry.Name())
		if err != nil || entry.IsDir() {
			continue // goose ignores it too.
		}
		files = append(files, gooseFile{
			path:    filepath.Join(dir, entry.Name()),
			version: version,
			digits:  strings.Index(entry.Name(), "_"),
		})
	}
	slices.SortFunc(files, func(a, b gooseFile) int { return cmp.Compare(a.version, b.version) })
	return files, nil
}

// exportedMigrations returns the migrations with the text that another goose runs. That needs the checks that Up makes.
func (t *target) exportedMigrations() []migration {
	list := t.migrations()
	for i, m := range list {
		switch {
		case m.version == keysVersion:
			list[i].text = withGuard(m.text, upAnnotation, t.backend.dialectGuard()+"\n"+t.backend.searchPathGuard()+t.conflictGuard())
		case m.version == privilegesVersion: // The directory's first file may lack the guard.
			list[i].text = paragraphs(upAnnotation, t.backend.searchPathGuard()+t.backend.protectionSQL(), downAnnotation, m.down)
		case m.concurrent && t.repartitioned:
			list[i].text = t.render(indexCheckMigration)
		}
	}
	return list
}

// withGuard inserts statements at the start of a section of a goose file.
func withGuard(text, annotation, guard string) string {
	return strings.Replace(text, annotation, annotation+"\n"+guard, 1)
}

const markerPrefix = "-- gorm-idempotency "

// marker identifies an exported migration, since the application may rename the file.
func (t *target) marker(m migration) string {
	return markerPrefix + m.name + " for " + t.table.Quoted()
}

// markerLine is the marker as it is written, with the database that the file is for.
func (t *target) markerLine(m migration) string {
	return t.marker(m) + t.backend.markerSuffix() + "\n"
}

// wrongDialectLiteral returns the message of a dialect guard as a SQL literal. The flag is in parentheses because goose
// treats a word that starts with two dashes as a comment.
func wrongDialectLiteral(database string) string {
	return store.QuoteLiteral("These files are for " + database + ". For another database, delete them and export again with its dialect (--dialect).")
}

var (
	markerPattern           = regexp.MustCompile(`^(\S+ for "\w+"(?:\."\w+")?)( on \w+)?`)
	markerEndPattern        = regexp.MustCompile(`^\s`)
	partitionModulusPattern = regexp.MustCompile(`^\d{1,3},`)
)

// location is the file that has an exported migration, and the suffix of its marker there.
type location struct{ path, markerSuffix string }

// findExported returns the location of each marker, for any table. It rejects a migration that is in two files. An applied copy
// must keep its version, because goose would skip a new file that reused the number.
func findExported(files []gooseFile) (map[string]location, error) {
	locations := make(map[string]location)
	for _, file := range files {
		texts, err := scanFile(file.path, landmark{markerPrefix, markerPattern})
		if err != nil {
			return nil, err
		}
		for _, text := range texts {
			parts := markerPattern.FindStringSubmatch(text)
			marker := markerPrefix + parts[1]
			if first, found := locations[marker]; found && first.path != file.path {
				return nil, fmt.Errorf("%s and %s both have the migration %s, and rolling back a copy can drop the table: keep the file that was "+
					`applied first, delete the other, and export again; if the other is applied too, replace its text with "-- +goose Up" instead`,
					first.path, file.path, parts[1])
			}
			locations[marker] = location{path: file.path, markerSuffix: parts[2]}
		}
	}
	return locations, nil
}

// notExported returns the migrations that have no location. It rejects files for a different database.
func (t *target) notExported(locations map[string]location, list []migration) ([]migration, error) {
	var pending []migration
	for _, m := range list {
		file, found := locations[t.marker(m)]
		if !found {
			pending = append(pending, m)
			continue
		}
		if file.markerSuffix != t.backend.markerSuffix() {
			dialect := cmp.Or(strings.TrimPrefix(file.markerSuffix, " on "), defaultDialect)
			return nil, fmt.Errorf("%s was exported for a different database: specify the dialect %s, or delete the exported files",
				file.path, dialect)
		}
	}
	return pending, nil
}

// exportedPartitions returns how many partitions the first migration creates, if that has been exported.
func (t *target) exportedPartitions(locations map[string]location) (partitions int, exported bool, err error) {
	first := t.migrations()[0]
	file, found := locations[t.marker(first)]
	if !found {
		return 0, false, nil
	}
	moduli, err := scanFile(file.path, landmark{t.marker(first), markerEndPattern}, landmark{"(MODULUS ", partitionModulusPattern})
	if err != nil {
		return 0, false, err
	}
	if isPartitioned := len(moduli) > 0; isPartitioned {
		partitions, _ = strconv.Atoi(strings.TrimSuffix(moduli[0], ",")) // The rest is digits.
	}
	return partitions, true, nil
}
