package sharedtx

import (
	"database/sql"
	"database/sql/driver"
	"fmt"
	"reflect"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
)

// A driver.Valuer or a sql.Scanner may query the database. This package therefore calls those of a statement's arguments and
// columns while the connection is free. Only that statement's own *sql.Tx is locked then.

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

// InValuer reports whether the calling goroutine is in a Valuer of one of the transaction's statements.
func (t *Transaction) InValuer() bool {
	return t.converting.Load() > 0 && gormconn.CalledBy(256, inValuer)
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
	case "", inScanner:
		return false
	case inValuer: // Its statement may be holding back the first write. Until that write, a read on the pool has the same result.
		return t.firstWrite.hasReads.Load() && !t.MayHaveWritten()
	case "gorm.io/gorm.Scan":
		return isDirect // Only the rows of a direct statement cannot be buffered.
	default:
		return true
	}
}

// evaluateValuers replaces each driver.Valuer in args with its value, unless the driver may treat it differently.
func (t *Transaction) evaluateValuers(args []any) error {
	t.converting.Add(1)
	defer t.converting.Add(-1)
	for i, arg := range args {
		named, isNamed := arg.(sql.NamedArg)
		if isNamed {
			arg = named.Value
		}
		valuer, isValuer := arg.(driver.Valuer)
		if !isValuer || t.leavesToDriver(valuer) {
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

// leavesToDriver reports whether the driver may not call Value. That is always so for a nil pointer.
func (t *Transaction) leavesToDriver(valuer driver.Valuer) bool {
	if value := reflect.ValueOf(valuer); value.Kind() == reflect.Pointer && value.IsNil() {
		return true
	}
	return t.Traits.LeavesToDriver != nil && t.Traits.LeavesToDriver(valuer)
}
