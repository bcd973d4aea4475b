package txscope

import (
	"database/sql"
	"database/sql/driver"
	"fmt"
	"slices"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// identityOf returns the arguments that distinguish a retry from the same SQL for another row. It omits what a retry
// computes again: the values that an UPDATE assigns, and times that were read from the clock after started.
func identityOf(query string, args []any, started time.Time) []any {
	assigned := sqltext.AssignedParameters(query)
	values := make([]any, len(args))
	for i, arg := range args {
		if slices.Contains(assigned, i) {
			continue
		}
		value := valueOf(arg)
		if !isClockReading(value, started) {
			values[i] = value
		}
	}
	return values
}

// valueOf returns the value of an argument, which may point to a variable that the handler reuses.
func valueOf(arg any) any {
	if named, ok := arg.(sql.NamedArg); ok {
		arg = named.Value
	}
	value, err := driver.DefaultParameterConverter.ConvertValue(arg)
	if err != nil { // Only the driver knows the type.
		return fmt.Sprintf("%#v", arg)
	}
	if bytes, ok := value.([]byte); ok {
		return string(bytes)
	}
	return value
}

// isClockReading reports whether value is a time between started and now. It allows for rounding to seconds.
func isClockReading(value any, started time.Time) bool {
	at, isTime := value.(time.Time)
	return isTime && at.After(started.Add(-time.Second)) && time.Until(at) < time.Second
}
