package sharedtx

import (
	"database/sql"
	"database/sql/driver"
	"fmt"
	"reflect"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
)

// A driver.Valuer or a sql.Scanner may query the database. This package therefore calls them while the connection is free. Only
// their statement's own *sql.Tx is locked then.

// The functions below call the application's code, and are recognized on the stack.
var (
	packagePath    = reflect.TypeFor[Transaction]().PkgPath()
	inValuer       = packagePath + ".(*Transaction).evaluateValuers"
	inScanner      = packagePath + ".scanningRows.ScanColumn"
	inStreamedScan = packagePath + ".(*rows).scanInDriver"
	inBufferedScan = packagePath + ".(*rows).rescan"
)

// MayHaveLockedTx reports whether the calling goroutine is in a Valuer or Scanner, whose statement may be on [Subtx.Tx].
func (s *Subtx) MayHaveLockedTx() bool {
	return s.t.converting.Load() > 0 && !s.isApplicationTransaction() && gormconn.CalledBy(256, inValuer, inScanner)
}

// InStatement reports whether the calling goroutine holds the connection, so that another statement would wait forever. That is
// so in code that the underlying driver calls, such as UnmarshalJSON.
func (t *Transaction) InStatement() bool {
	isDirect := t.direct.running.Load() > 0
	if !isDirect && len(t.connLock) == 0 && t.converting.Load() == 0 {
		return false
	}
	caller := gormconn.NearestCaller(256, inValuer, inScanner, inStreamedScan, inBufferedScan,
		"database/sql.withLock", "database/sql.resultFromStatement", "database/sql.rowsiFromStatement", "gorm.io/gorm.Scan")
	switch caller {
	case "", inValuer, inScanner:
		return false
	case "gorm.io/gorm.Scan":
		return isDirect // Only the rows of a direct statement cannot be buffered.
	default:
		return true
	}
}

// evaluateValuers replaces each driver.Valuer in args with its value.
func (t *Transaction) evaluateValuers(args []any) error {
	t.converting.Add(1)
	defer t.converting.Add(-1)
	for i, arg := range args {
		named, isNamed := arg.(sql.NamedArg)
		if isNamed {
			arg = named.Value
		}
		valuer, isValuer := arg.(driver.Valuer)
		if !isValuer || isNilPointer(valuer) { // The drivers know which nil pointers have a value.
			continue
		}
		value, err := valuer.Value()
		if err != nil {
			return fmt.Errorf("sql: converting argument $%d type: %w", i+1, err)
		}
		args[i] = value
		if isNamed {
			args[i] = sql.Named(named.Name, value)
		}
	}
	return nil
}

func isNilPointer(value any) bool {
	v := reflect.ValueOf(value)
	return v.Kind() == reflect.Pointer && v.IsNil()
}
