package released

import "testing"

// A released migration never changes: a database that has applied it would not run it again. The newest release has the
// files of all earlier ones.
func TestReleasedMigrationsAreUnchanged(t *testing.T) {
	t.Parallel()
	newest := newestRelease()
	for _, pattern := range []string{"migrations/*.sql", "migrations/mysql/*.sql", "migrations/sqlite/*.sql"} {
		frozen := readFiles(t, newest, pattern)
		if len(frozen) == 0 {
			t.Errorf("no file of %s matches %s", newest.name, pattern)
		}
		current := readFiles(t, head, pattern)
		for name, text := range frozen {
			if current[name] != text {
				t.Errorf("%s has changed since its release: add a new migration instead", name)
			}
		}
	}
}
