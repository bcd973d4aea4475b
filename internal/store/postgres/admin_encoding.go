package postgres

import (
	"database/sql"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Every claim time lies between farPast and farFuture.
var (
	farPast   = time.Unix(0, 0)
	farFuture = time.Date(9998, time.January, 1, 0, 0, 0, 0, time.UTC)
)

// timeText formats a time, or fallback if it is zero, in a form that every DateStyle parses the same way.
func timeText(at, fallback time.Time) string {
	if at.IsZero() {
		at = fallback
	}
	return at.UTC().Format("2006-01-02 15:04:05.999999Z")
}

// unixMicros is a time in microseconds since 1970.
type unixMicros int64

func (m unixMicros) time() time.Time { return time.UnixMicro(int64(m)).UTC() }

// asUnixMicros returns an expression for a timestamp column as [unixMicros]. It clamps the value, because other code
// may have written infinity.
func asUnixMicros(column string) string {
	return "(extract(epoch FROM greatest('epoch', least('9999-01-01 00:00Z', " + column + "))) * 1000000)::bigint"
}

func fromSeconds(seconds float64) time.Duration { return time.Duration(seconds * float64(time.Second)) }

// jsonArray encodes a slice that may be nil, which would otherwise be encoded as null.
func jsonArray(values []string) string {
	if values == nil {
		return "[]"
	}
	return canonjson.ASCII(values)
}

// scanEncodedText scans a row whose only column is the result of encodedText.
func scanEncodedText(rows *sql.Rows) (string, error) {
	var text base64Bytes
	err := rows.Scan(&text)
	return string(text), err
}

// componentCondition returns the SQL condition for filter.Component, and args with its parameter appended.
func componentCondition(filter store.Filter, args []any) (string, []any) {
	if filter.Component == "" {
		return "true", args
	}
	condition := fmt.Sprintf(`strpos(' ' || replace(event_id, '"', ' ') || ' ', $%d::text::jsonb #>> '{}') > 0`, len(args)+1)
	return condition, append(args, canonjson.ASCII(filter.PaddedComponent()))
}

// cursorCondition returns the SQL condition for the rows that follow a cursor, and args with its parameters appended.
func cursorCondition(c store.Cursor, timeColumn string, args []any) (string, []any) {
	// The first comparison lets the planner use the index on the time column.
	const format = `%[1]s <= $%[2]d::text::timestamptz
  AND (%[1]s, source, event_id) < ($%[2]d::text::timestamptz, $%[3]d::text::jsonb #>> '{}', $%[4]d::text::jsonb #>> '{}')`
	condition := fmt.Sprintf(format, timeColumn, len(args)+1, len(args)+2, len(args)+3)
	return condition, append(args, timeText(c.Time, farFuture), canonjson.ASCII(c.Key.Source), canonjson.ASCII(c.Key.EventID))
}
