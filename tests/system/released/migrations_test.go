package released

import "testing"

// A released migration never changes: a database that has applied it would not run it again.
func TestMigrationsKeepTheirText(t *testing.T) {
	t.Parallel()
	patterns := []string{"migrations/*.sql", "migrations/mysql/*.sql", "migrations/sqlite/*.sql"}
	current := read(t, today, patterns...)
	for name, text := range read(t, released[len(released)-1], patterns...) {
		if current[name] != text {
			t.Errorf("%s has changed since its release: add a new migration instead", name)
		}
	}
}
