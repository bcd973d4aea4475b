package sqlbase

import (
	"fmt"
	"strings"
	"time"
)

// TimeLayout is the format in which a time is written as text.
const TimeLayout = "2006-01-02 15:04:05.000000"

// Time scans one of the table's times, which are in UTC.
type Time time.Time

// Scan implements sql.Scanner.
func (t *Time) Scan(column any) error {
	switch value := column.(type) {
	case time.Time:
		*t = Time(value.UTC())
		return nil
	case string:
		return t.parse(value)
	case []byte:
		return t.parse(string(value))
	}
	return fmt.Errorf("cannot read a timestamp from type %T", column)
}

func (t *Time) parse(text string) error {
	parsed, err := time.Parse(time.DateTime, strings.TrimSuffix(text, "+00:00")) // Parse accepts a fraction of a second.
	if err != nil {
		return err //nolint:wrapcheck // database/sql adds the name of the column.
	}
	*t = Time(parsed)
	return nil
}
