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

// Clock returns an SQL expression for the database's current time, less a duration.
type Clock func(ago time.Duration) string

// expired matches the keys that have been past their expiry time for at least grace.
func expired(clock Clock, grace time.Duration) Condition {
	return Condition{SQL: "expires_at <= " + clock(grace)}
}

// Deletable matches the keys that have been past both their expiry time and their minimum retention for at least grace.
func Deletable(clock Clock, minimum store.Retentions, grace time.Duration) Condition {
	deletable := expired(clock, grace)
	if minimum.IsZero() {
		return deletable
	}
	pastMinimum := func(source string) string {
		if minimum[source] == 0 {
			return "TRUE"
		}
		age := max(minimum[source], minimum[source]+grace) // The sum may overflow.
		return "claimed_at <= " + clock(age)
	}
	deletable.SQL += " AND CASE source"
	for _, source := range slices.Sorted(maps.Keys(minimum)) {
		deletable.SQL += " WHEN ? THEN " + pastMinimum(source)
		deletable.args = append(deletable.args, source)
	}
	deletable.SQL += " ELSE " + pastMinimum("") + " END"
	return deletable
}

// RetentionApplies reports whether any expired key is younger than its retention.
func (t Table) RetentionApplies(ctx context.Context, e store.Executor, clock Clock, retentions store.Retentions) (bool, error) {
	deletable := Deletable(clock, retentions, 0)
	query := "SELECT EXISTS (SELECT 1 FROM " + t.Name + " WHERE " + expired(clock, 0).SQL + " AND NOT (" + deletable.SQL + "))"
	var applies bool
	scan := func(rows *sql.Rows) error { return rows.Scan(&applies) }
	if err := e.Query(ctx, scan, query, deletable.args...); err != nil {
		return false, t.WrapError("look for keys that the retention applies to", err)
	}
	return applies, nil
}
