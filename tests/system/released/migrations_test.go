package released

import (
	"io/fs"
	"os"
	"path"
	"regexp"
	"testing"
)

// A released migration never changes: a database that has applied it would not run it again. The last release has the
// files of all earlier ones.
func TestReleasedMigrationsAreUnchanged(t *testing.T) {
	t.Parallel()
	names := lastRelease.migrationFiles(t)
	current := readFiles(t, head, names...)
	for name, text := range readFiles(t, lastRelease, names...) {
		if current[name] != text {
			t.Errorf("%s has changed since its release: add a new migration instead", name)
		}
	}
}

// migrationName does not match the files in migrations/new/, which have no number. They hold the result of all
// migrations, so they change whenever one is added.
var migrationName = regexp.MustCompile(`^\d+_.+\.sql$`)

// migrationFiles returns the paths of a version's migrations, for all dialects and tables.
func (v version) migrationFiles(t *testing.T) (names []string) {
	t.Helper()
	requireNoError(t, fs.WalkDir(os.DirFS(v.source), "migrations", func(name string, _ fs.DirEntry, err error) error {
		if migrationName.MatchString(path.Base(name)) {
			names = append(names, name)
		}
		return err
	}))
	if len(names) == 0 {
		t.Fatalf("%s has no migrations", v.name)
	}
	return names
}
