package mysql

import (
	"database/sql/driver"
	"errors"
	"reflect"
	"regexp"
	"slices"
	"strconv"

	"github.com/gorm-idempotency/idempotency/internal/store/errtree"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

const (
	deadlock        = 1213
	lockWaitTimeout = 1205 // also MariaDB's error for NOWAIT
	lockNotFree     = 3572
	refusedByGroup  = 3101 // Group Replication has found a conflict
)

func (Dialect) IsFromServer(err error) bool {
	return errtree.Any(err, func(err error) bool { return numberOf(err) != 0 })
}

func (d Dialect) IsTransient(err error) bool {
	if errors.Is(err, driver.ErrBadConn) || errtree.Any(err, isInvalidConn) {
		return true
	}
	if !d.IsFromServer(err) {
		return errtree.HasNetworkError(err)
	}
	return hasNumber(
		err,
		deadlock, lockWaitTimeout, lockNotFree, refusedByGroup,
		1020,       // MariaDB's serialization failure
		1040, 1203, // too many connections
		1053, 1927, // the server is stopping, or has killed the connection
		2006, 2013, // a proxy has lost its connection to the server
		4031, // MySQL has closed the connection after wait_timeout
	)
}

func (Dialect) IsLockTimeout(err error) bool { return hasNumber(err, lockWaitTimeout, lockNotFree) }

func (Dialect) IsInterrupted(err error) bool {
	return hasNumber(
		err,
		1021, 1114, // the disk or the table is full
		1317,       // KILL QUERY
		1969, 3024, // the statement timeouts of MariaDB and MySQL
	)
}

func (d Dialect) Meaning(err error) sqlbase.Meaning {
	err = d.Recognize(err)
	switch {
	case d.IsLockTimeout(err):
		return sqlbase.Locked
	case hasNumber(err, 1062):
		return sqlbase.DuplicateKey
	case hasNumber(err, 1054, 1146):
		return sqlbase.Missing
	case hasNumber(err, 1290, 1792, 1836):
		return sqlbase.ReadOnly
	}
	return 0
}

var numberInText = regexp.MustCompile(`\bError (\d{4})(?: \(\w{5}\))?: `)

func (d Dialect) Recognize(err error) error {
	if err == nil || d.IsFromServer(err) {
		return err
	}
	found := numberInText.FindStringSubmatch(err.Error())
	if found == nil {
		return err
	}
	number, _ := strconv.ParseUint(found[1], 10, 16)
	return recognizedError{error: err, number: number}
}

// recognizedError is an error whose number was read from its text.
type recognizedError struct {
	error

	number uint64
}

func (e recognizedError) Unwrap() error { return e.error }

func hasNumber(err error, numbers ...uint64) bool {
	return errtree.Any(err, func(err error) bool { return slices.Contains(numbers, numberOf(err)) })
}

// numberOf returns the server's error number, or 0. It does not unwrap. It uses reflection because the library imports
// no driver, and ignores the package path so that forks of go-sql-driver/mysql work.
func numberOf(err any) uint64 {
	if recognized, ok := err.(recognizedError); ok {
		return recognized.number
	}
	value := reflect.Indirect(reflect.ValueOf(err))
	if value.Kind() != reflect.Struct || value.Type().Name() != "MySQLError" {
		return 0
	}
	if number := value.FieldByName("Number"); number.CanUint() {
		return number.Uint()
	}
	return 0
}

// errInvalidConn is a copy of the driver's ErrInvalidConn, which has no type of its own.
var errInvalidConn = errors.New("invalid connection")

func isInvalidConn(err error) bool {
	return reflect.TypeOf(err) == reflect.TypeOf(errInvalidConn) && err.Error() == errInvalidConn.Error()
}
