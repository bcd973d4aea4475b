package released

import "testing"

// A released migration never changes: a database that has applied it would not run it again.
func TestReleasedMigrationsAreUnchanged(t *testing.T) {
	t.Parallel()
	patterns := []string{"migrations/*.sql", "migrations/mysql/*.sql", "migrations/sqlite/*.sql"}
	current := readFiles(t, head, patterns...)
	for name, text := range readFiles(t, released[len(released)-1], patterns...) {
		if current[name] != text {
			t.Errorf("%s has changed since its release: add a new migration instead", name)
		}
	}
}
