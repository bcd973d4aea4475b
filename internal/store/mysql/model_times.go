package mysql

import (
	"context"
	"database/sql/driver"
	"reflect"
	"time"

	"gorm.io/gorm/schema"

	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// The table's times are in UTC, but a DATETIME has no zone, and the driver assumes that of the DSN's loc. The library's own
// statements exchange times as text. This file converts the fields of the GORM model.

// storeInUTC makes a field of type time.Time or *time.Time independent of loc. It writes nothing to a field that already is.
//
// A serializer in the field's tag would also apply on other databases, and to models that embed the field.
func storeInUTC(field *schema.Field) {
	if _, isConverted := field.NewValuePool.(scanTargets); isConverted {
		return
	}
	field.NewValuePool = scanTargets{}

	set := field.Set
	field.Set = func(ctx context.Context, row reflect.Value, value any) error {
		switch value := value.(type) {
		case **utcTime: // GORM has scanned a row.
			scanned := (*time.Time)(*value)
			return set(ctx, row, &scanned)
		case utcTime: // Updates assigns the values that it sends to its model.
			return set(ctx, row, time.Time(value))
		}
		return set(ctx, row, value)
	}

	valueOf := field.ValueOf
	field.ValueOf = func(ctx context.Context, row reflect.Value) (any, bool) {
		value, isZero := valueOf(ctx, row)
		if isZero {
			return value, true
		}
		instant, _ := reflect.TypeAssert[time.Time](reflect.Indirect(reflect.ValueOf(value)))
		return utcTime(instant), false
	}
}

// scanTargets implements schema.FieldNewValuePool. A target is a pointer to a pointer, which is how GORM recognizes NULL.
type scanTargets struct{}

func (scanTargets) Get() any { return new(*utcTime) }
func (scanTargets) Put(any)  {}

// utcTime is a time whose column has its date and clock in UTC.
type utcTime time.Time //nolint:recvcheck // Scan needs a pointer, and GORM passes a value.

// Scan implements sql.Scanner. It ignores the location that the driver has attached.
func (t *utcTime) Scan(column any) error {
	if parsed, isTime := column.(time.Time); isTime {
		column = parsed.Format(sqlbase.TimeLayout)
	}
	return (*sqlbase.Time)(t).Scan(column)
}

// Value implements driver.Valuer. The driver does not convert text.
func (t utcTime) Value() (driver.Value, error) {
	return time.Time(t).UTC().Format(sqlbase.TimeLayout), nil
}
