package sqlbase

import (
	"context"
	"database/sql"
	"maps"
	"slices"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Condition is an SQL condition on the columns source, claimed_at and expires_at, with its arguments.
type Condition struct {
	SQL  string
	args []any
}

// ArgsWith returns the condition's arguments, followed by those of the rest of the statement.
func (c Condition) ArgsWith(rest ...any) []any { return slices.Concat(c.args, rest) }

func (c Condition) and(other Condition) Condition {
	return Condition{SQL: c.SQL + " AND " + other.SQL, args: c.ArgsWith(other.args...)}
}

// Deletable matches the keys that have been past both their expiry time and their minimum retention for at least grace.
func (d *Database) Deletable(minimum store.Retentions, grace time.Duration) Condition {
	expired := Condition{SQL: "expires_at <= " + d.Ago(grace)}
	if minimum.IsZero() {
		return expired
	}
	pastMinimum := func(source string) string {
		if minimum[source] == 0 {
			return "TRUE"
		}
		age := max(minimum[source], minimum[source]+grace) // The sum may overflow.
		return "claimed_at <= " + d.Ago(age)
	}
	expired.SQL += " AND CASE source"
	for _, source := range slices.Sorted(maps.Keys(minimum)) {
		expired.SQL += " WHEN ? THEN " + pastMinimum(source)
		expired.args = append(expired.args, source)
	}
	expired.SQL += " ELSE " + pastMinimum("") + " END"
	return expired
}

// RetentionApplies reports whether any expired key is younger than its retention.
func (d *Database) RetentionApplies(ctx context.Context, e store.Executor, retentions store.Retentions) (applies bool, err error) {
	deletable := d.Deletable(retentions, 0)
	query := "SELECT EXISTS (SELECT 1 FROM " + d.name + " WHERE expires_at <= " + d.Ago(0) + " AND NOT (" + deletable.SQL + "))"
	err = e.Query(ctx, func(rows *sql.Rows) error { return rows.Scan(&applies) }, query, deletable.args...)
	return applies, d.explain("look for keys that the retention applies to", err)
}
