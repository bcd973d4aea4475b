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
)

// Export writes the migrations as goose files into dir, the directory of the application's own migrations, and returns
// the paths that it wrote. It creates dir if necessary. Use [WithDialect] for MySQL, MariaDB and SQLite.
//
// The files are numbered to run after the existing ones. They get timestamps in UTC, like those of goose create, unless
// the newest file in dir has a sequential number.
//
// Export skips migrations that dir already has for the same table, even if they were renamed. Run it again after each
// upgrade of the library to add the new ones. Without [WithPartitions] these are written for the same partitions as the
// earlier files.
//
// The application's goose runs and records the files, so [WithVersionTable] has no effect and [Up] is not needed. A
// table name without a schema means the first schema of the search path.
func Export(dir string, opts ...Option) (written []string, err error) {
	defer explain(&err, "export migrations")
	t, err := newTarget(gather(opts))
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil { //nolint:gosec // a source directory
		return nil, err
	}
	existing, err := readGooseFiles(dir)
	if err != nil {
		return nil, err
	}
	if created, exported := t.exportedPartitions(existing); exported {
		t.partitions = cmp.Or(t.partitions, created)
		t.repartitioned = t.partitions != created
	}
	pending, err := t.notExported(existing)
	if err != nil {
		return nil, err
	}

	versions := nextVersions(existing, len(pending), time.Now())
	for i, m := range pending {
		_, title, _ := strings.Cut(m.name, "_")
		path := filepath.Join(dir, versions[i]+"_"+title)
		if err := os.WriteFile(path, []byte(t.exportedText(m)), 0o644); err != nil { //nolint:gosec // a source file
			return written, err
		}
		written = append(written, path)
	}
	return written, nil
}

// gooseFile is a migration in the application's directory.
type gooseFile struct {
	path    string
	text    string
	version int64
	digits  int // in the version, including leading zeros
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
		path := filepath.Join(dir, entry.Name())
		text, err := os.ReadFile(path) //nolint:gosec // the caller chose the directory
		if err != nil {
			return nil, err
		}
		files = append(files, gooseFile{path: path, text: string(text), version: version, digits: strings.Index(entry.Name(), "_")})
	}
	slices.SortFunc(files, func(a, b gooseFile) int { return cmp.Compare(a.version, b.version) })
	return files, nil
}

func (t *target) exportedText(m migration) string {
	const up = "-- +goose Up\n"
	text := m.text
	switch {
	case m.version == 1:
		text = strings.Replace(text, up, up+"\n"+t.catalog.dialectGuard()+"\n"+t.conflictGuard(), 1)
	case m.concurrent && t.repartitioned:
		text = t.render(indexCheck)
	}
	return t.marker(m) + t.markerDialect() + "\n" + text
}

// marker identifies an exported migration, since the application may rename the file.
func (t *target) marker(m migration) string {
	return fmt.Sprintf("-- gorm-idempotency %s for %s", m.name, t.table.Quoted())
}

// markerDialect follows the marker. PostgreSQL has none, and its oldest files state their partitions there.
func (t *target) markerDialect() string {
	if t.folder == "." {
		return ""
	}
	return " on " + t.folder
}

var (
	markedDialect    = regexp.MustCompile(`^ on \w+`)
	partitionModulus = regexp.MustCompile(`\(MODULUS (\d{1,3}),`)
)

// findExported returns the file that contains a migration, with its text from the marker on.
func (t *target) findExported(files []gooseFile, m migration) (gooseFile, bool) {
	for _, file := range files {
		if _, rest, found := strings.Cut(file.text, t.marker(m)); found {
			file.text = rest
			return file, true
		}
	}
	return gooseFile{}, false
}

func (t *target) notExported(files []gooseFile) ([]migration, error) {
	var pending []migration
	for _, m := range t.migrations() {
		file, found := t.findExported(files, m)
		dialect := markedDialect.FindString(file.text)
		switch {
		case !found:
			pending = append(pending, m)
		case dialect != t.markerDialect():
			return nil, fmt.Errorf("%s was exported for another database: specify the dialect %s, or delete the exported files",
				file.path, cmp.Or(strings.TrimPrefix(dialect, " on "), "postgres"))
		}
	}
	return pending, nil
}

// exportedPartitions returns how many partitions the first migration creates, if that has been exported.
func (t *target) exportedPartitions(files []gooseFile) (partitions int, exported bool) {
	first, exported := t.findExported(files, t.migrations()[0])
	if match := partitionModulus.FindStringSubmatch(first.text); match != nil {
		partitions, _ = strconv.Atoi(match[1]) // The pattern matches only digits.
	}
	return partitions, exported
}
