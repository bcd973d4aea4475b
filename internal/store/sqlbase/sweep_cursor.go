package sqlbase

import (
	"context"
	"database/sql"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// ExpiryIndex describes the index on expires_at.
type ExpiryIndex struct {
	// Hint follows the table's name, and selects the index. It may be empty.
	Hint string

	// RowID has the one or two columns that identify a row. They order the index's entries with equal expiry times.
	RowID []string
}

// rowID has the values of [ExpiryIndex.RowID].
type rowID []string

// cursor is a position in the index on expires_at. The zero value is its beginning, where the keys without an expiry
// time are.
//
// It includes the row, because any number of keys may share an expiry time. A batch that resumed at the time would read
// the protected ones among them again, and on InnoDB also the deleted ones that a snapshot still sees.
type cursor struct {
	// expiresAt is NULL among the keys without an expiry time.
	expiresAt sql.NullString

	// row is nil at the beginning, and after all keys that expire at expiresAt.
	row rowID

	// atEnd reports that no deletable key followed when the cursor got here.
	atEnd bool
}

// indexRange is a contiguous part of the index.
type indexRange struct {
	// where matches the deletable keys in the range.
	where Condition

	// order omits expires_at if that is constant in the range. MySQL would otherwise sort.
	order []string
}

// findNext returns up to limit deletable rows that follow the cursor, and the cursor that follows those.
func (s *sweep) findNext(ctx context.Context, e store.Executor, limit int64) (found []rowID, next cursor, err error) {
	// The clock is read first, so that the queries see at least the keys that have expired by then.
	end := cursor{atEnd: true}
	scanClock := func(rows *sql.Rows) error { return rows.Scan((*prefixedText)(&end.expiresAt)) }
	if err := e.Query(ctx, scanClock, "SELECT "+s.Prefixed(s.Clock(0))); err != nil {
		return nil, cursor{}, err
	}

	scanKey := func(rows *sql.Rows) (err error) {
		next, err = scanCursor(rows, len(s.index.RowID))
		found = append(found, next.row)
		return err
	}
	for _, part := range s.rangesAfter(s.cursor) {
		if err := e.Query(ctx, scanKey, s.rangeQuery(part), part.where.ArgsWith(limit-int64(len(found)))...); err != nil {
			return nil, cursor{}, err
		}
		if int64(len(found)) == limit {
			return found, next, nil
		}
	}
	return found, end, nil
}

// rangesAfter returns the rest of the index, in order: the keys that share the cursor's expiry time, and later ones.
func (s *sweep) rangesAfter(c cursor) []indexRange {
	columns := s.index.RowID
	deletable := Deletable(s.Clock, s.Retention.Minimum, 0)
	sameTime := pastFallback(s.Clock, s.Retention.Fallback, 0)
	laterTime := deletable
	if c.expiresAt.Valid {
		sameTime = compare("expires_at", "=", c.expiresAt.String).and(pastRetention(s.Clock, s.Retention.Minimum, 0))
		laterTime = compare("expires_at", ">", c.expiresAt.String).and(deletable)
	}

	later := indexRange{where: laterTime, order: slices.Concat([]string{"expires_at"}, columns)}
	switch {
	case c.row != nil:
		return []indexRange{{where: greaterThan(columns, c.row).and(sameTime), order: columns}, later}
	case c.expiresAt.Valid:
		return []indexRange{later}
	}
	return []indexRange{{where: sameTime, order: columns}, later}
}

// rangeQuery returns the query for the first rows of a range, as cursors. Its last argument is their maximum number.
//
// It also selects a column that the index lacks. MySQL would otherwise scan the whole index of a table that has few
// rows left, including the entries of deleted ones.
func (s *sweep) rangeQuery(part indexRange) string {
	selected := []string{s.Prefixed("expires_at")}
	for _, column := range s.index.RowID {
		selected = append(selected, s.Prefixed(column))
	}
	return "SELECT " + strings.Join(selected, ", ") + ", " + s.Prefixed("claimed_at") + " FROM " + s.table.Name + s.index.Hint +
		" WHERE " + part.where.SQL + " ORDER BY " + strings.Join(part.order, ", ") + " LIMIT ?"
}

// scanCursor reads a row of rangeQuery.
func scanCursor(rows *sql.Rows, rowIDColumns int) (cursor, error) {
	var c cursor
	values := make([]prefixedText, rowIDColumns)
	targets := []any{(*prefixedText)(&c.expiresAt)}
	for i := range values {
		targets = append(targets, &values[i])
	}
	if err := rows.Scan(append(targets, new(prefixedText))...); err != nil {
		return cursor{}, err
	}
	for _, value := range values {
		c.row = append(c.row, value.String)
	}
	return c, nil
}

func compare(column, operator, value string) Condition {
	return Condition{SQL: column + " " + operator + " ?", args: []any{value}}
}

// greaterThan matches the rows that follow row. It avoids a comparison of tuples, for which MySQL does not seek.
func greaterThan(columns []string, row rowID) Condition {
	greater := compare(columns[0], ">", row[0])
	if len(columns) == 1 {
		return greater
	}
	return compare(columns[0], "=", row[0]).and(greaterThan(columns[1:], row[1:])).or(greater)
}

// equalTo matches the rows whose columns have the first values of row.
func equalTo(columns []string, row rowID) Condition {
	equal := Condition{SQL: "TRUE"}
	for i, column := range columns {
		equal = equal.and(compare(column, "=", row[i]))
	}
	return equal
}

// prefixedText scans a value of [SweepParams.Prefixed], and removes the prefix.
type prefixedText sql.NullString

// Scan implements sql.Scanner.
func (p *prefixedText) Scan(column any) error {
	if err := (*sql.NullString)(p).Scan(column); err != nil {
		return err
	}
	if p.Valid {
		p.String = p.String[1:]
	}
	return nil
}
