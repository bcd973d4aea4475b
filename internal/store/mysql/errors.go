package mysql

import (
	"database/sql/driver"
	"errors"
	"fmt"
	"net"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/errtree"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// errorNumber is one of the server's error numbers.
type errorNumber uint64

const (
	erRecordChanged        errorNumber = 1020 // This is MariaDB's serialization failure.
	erDiskFull             errorNumber = 1021
	erStorageEngine        errorNumber = 1030
	erTooManyConnections   errorNumber = 1040
	erNodeNotReady         errorNumber = 1047 // A Galera node is joining, or has lost contact with the majority.
	erServerShutdown       errorNumber = 1053
	erUnknownColumn        errorNumber = 1054
	erDuplicateEntry       errorNumber = 1062
	erUnknown              errorNumber = 1105
	erTableFull            errorNumber = 1114
	erNoSuchTable          errorNumber = 1146
	erDuringCommit         errorNumber = 1180
	erDuringRollback       errorNumber = 1181
	erUserConnectionLimit  errorNumber = 1203
	erAccountLimit         errorNumber = 1226
	erLockWaitTimeout      errorNumber = 1205 // MariaDB also uses it for NOWAIT.
	erDeadlock             errorNumber = 1213
	erOptionPrevents       errorNumber = 1290 // The option is usually read_only.
	erQueryInterrupted     errorNumber = 1317 // KILL QUERY causes it.
	erTransactionOpen      errorNumber = 1568
	erReadOnlyTransaction  errorNumber = 1792
	erReadOnlyMode         errorNumber = 1836
	erConnectionKilled     errorNumber = 1927
	erMariaDBQueryTimeout  errorNumber = 1969
	erServerGone           errorNumber = 2006 // A proxy reports this and the next when it loses the server.
	erServerLost           errorNumber = 2013
	erMySQLQueryTimeout    errorNumber = 3024
	erOfflineMode          errorNumber = 3032
	erReplicationHook      errorNumber = 3100 // The member has left its group, or the transaction is too large for it.
	erGroupConflict        errorNumber = 3101 // Group Replication has found a conflict.
	erLockNoWait           errorNumber = 3572
	erGroupHoldTimeout     errorNumber = 3781 // This and the next two end a statement that waited for a new primary.
	erGroupHoldKilled      errorNumber = 3782
	erGroupHoldFailed      errorNumber = 3783
	erGroupNotOnline       errorNumber = 3796 // This and the next three come from group_replication_consistency.
	erGroupWaitBefore      errorNumber = 3797
	erGroupWaitAfter       errorNumber = 3798
	erGroupStopping        errorNumber = 3799
	erIdleConnectionClosed errorNumber = 4031 // MySQL has closed the connection after wait_timeout.
	erPrimaryChanging      errorNumber = 4094
	erProxyHasNoServer     errorNumber = 9001 // ProxySQL found no server within its connect timeout.
)

// loginErrors reject a new connection. 1044 and 1049 are missing, because a statement that names a database gets them too.
var loginErrors = []errorNumber{
	1045, // ER_ACCESS_DENIED_ERROR
	1129, // ER_HOST_IS_BLOCKED
	1130, // ER_HOST_NOT_PRIVILEGED
	1698, // ER_ACCESS_DENIED_NO_PASSWORD_ERROR
	1820, // ER_MUST_CHANGE_PASSWORD
	1862, // ER_MUST_CHANGE_PASSWORD_LOGIN
	3118, // ER_ACCOUNT_HAS_BEEN_LOCKED on MySQL
	4151, // ER_ACCOUNT_HAS_BEEN_LOCKED on MariaDB
}

// The beginnings of messages that carry an error of the storage engine. Their error numbers cover many causes.
const (
	engineDeadlock = "Got error 149 "

	// engineNoSavepoint means that the server knows a savepoint and InnoDB does not, because a transaction of another
	// node has rolled this one back.
	engineNoSavepoint = "Got error 153 "
)

// IsFromServer implements store.ErrorClassifier.
func (Dialect) IsFromServer(err error) bool {
	return errtree.Any(err, func(err error) bool { return numberOf(err) != 0 })
}

// IsTxAborted implements store.ErrorClassifier. MySQL has no aborted state.
func (Dialect) IsTxAborted(error) bool { return false }

// IsTransient implements store.ErrorClassifier.
func (d Dialect) IsTransient(err error) bool {
	if errors.Is(err, driver.ErrBadConn) || isInvalidConn(err) {
		return true
	}
	if !d.IsFromServer(err) {
		return errtree.HasNetworkError(err)
	}
	return d.IsConflict(err) || isFailover(err) || hasNumber(
		err,
		erLockWaitTimeout, erLockNoWait, erRecordChanged,
		erTooManyConnections, erUserConnectionLimit,
		erServerShutdown, erConnectionKilled, erServerGone, erServerLost, erIdleConnectionClosed,
	) || isProxyWithoutServer(err)
}

// IsUnavailable implements store.Dialect. It does not accept driver.ErrBadConn, which drivers also return for a
// statement that is sent while rows are open.
//
// Nor does it accept erReplicationHook, which a transaction that is too large gets on every attempt. A member that has
// left its group returns it once, and is then read-only.
func (d Dialect) IsUnavailable(err error) bool {
	if hasNumber(err, erReplicationHook) {
		return false
	}
	if d.IsFromServer(err) {
		return d.IsTransient(err) || hasNumber(err, loginErrors...) ||
			hasNumber(err, erDiskFull, erTableFull, erReadOnlyTransaction, erAccountLimit)
	}
	return store.IsConnectionFailure(err) || errtree.HasDialError(err) || isInvalidConn(err)
}

// IsConflict reports whether the server rolled the transaction back in favour of a concurrent one: after a deadlock, or
// after a certification conflict on a cluster, which Galera also reports as a deadlock.
func (Dialect) IsConflict(err error) bool {
	return errtree.Any(err, func(err error) bool {
		switch numberOf(err) {
		case erDeadlock, erGroupConflict:
			return true
		case erStorageEngine, erDuringCommit, erDuringRollback:
			return strings.Contains(err.Error(), engineDeadlock) || strings.Contains(err.Error(), engineNoSavepoint)
		default:
			return false
		}
	})
}

// isFailover reports whether a server is not, or not yet, one that accepts writes.
func isFailover(err error) bool {
	return errtree.Any(err, isReadOnlyOption) || hasNumber(
		err,
		erReadOnlyMode, erNodeNotReady, erOfflineMode, erReplicationHook, erPrimaryChanging,
		erGroupHoldTimeout, erGroupHoldKilled, erGroupHoldFailed,
		erGroupNotOnline, erGroupWaitBefore, erGroupWaitAfter, erGroupStopping,
	)
}

// isReadOnlyOption distinguishes read_only and super_read_only from options such as secure_file_priv.
func isReadOnlyOption(err error) bool {
	return numberOf(err) == erOptionPrevents && strings.Contains(err.Error(), "read-only")
}

// IsLockTimeout implements store.ErrorClassifier.
func (Dialect) IsLockTimeout(err error) bool { return hasNumber(err, erLockWaitTimeout, erLockNoWait) }

// IsInterrupted implements store.ErrorClassifier.
func (Dialect) IsInterrupted(err error) bool {
	return hasNumber(err, erDiskFull, erTableFull, erQueryInterrupted, erMariaDBQueryTimeout, erMySQLQueryTimeout)
}

// IsViolation implements store.Dialect.
func (Dialect) IsViolation(err error) bool {
	return hasNumber(err, violations...) || errtree.Any(err, isSignalled)
}

// isSignalled recognizes the error of a SIGNAL that has set its own number. It does not unwrap.
func isSignalled(err error) bool {
	if !isDriverError(err) {
		return false
	}
	state := reflect.Indirect(reflect.ValueOf(err)).FieldByName("SQLState")
	return state.IsValid() && state.CanInterface() && state.Interface() == [5]byte{'4', '5', '0', '0', '0'}
}

var violations = []errorNumber{
	erDuplicateEntry,
	1216, // ER_NO_REFERENCED_ROW
	1217, // ER_ROW_IS_REFERENCED
	1451, // ER_ROW_IS_REFERENCED_2
	1452, // ER_NO_REFERENCED_ROW_2
	1644, // ER_SIGNAL_EXCEPTION
	3819, // ER_CHECK_CONSTRAINT_VIOLATED on MySQL
	4025, // ER_CONSTRAINT_FAILED on MariaDB
}

// The functions from here to wrapError use recognize, so they are only for errors of the library's own statements.

// isLocked reports whether a statement was blocked by another transaction's lock, on a row or on the whole table.
func isLocked(err error) bool { return Dialect{}.IsLockTimeout(recognize(err)) }

func isDuplicate(err error) bool { return hasNumber(recognize(err), erDuplicateEntry) }

func isMissingObject(err error) bool {
	return hasNumber(recognize(err), erUnknownColumn, erNoSuchTable)
}

func isReadOnly(err error) bool {
	return hasNumber(recognize(err), erOptionPrevents, erReadOnlyTransaction, erReadOnlyMode)
}

func isConflict(err error) bool { return Dialect{}.IsConflict(recognize(err)) }

// isContention reports whether an error is how the server reports that a key is taken. That is not logged as an error.
func isContention(err error) bool { return isLocked(err) || isDuplicate(err) }

// isProxyWithoutServer also checks the message, because an application's SIGNAL can use the same number.
func isProxyWithoutServer(err error) bool {
	return hasNumber(err, erProxyHasNoServer) && strings.Contains(err.Error(), "Max connect")
}

// exceedsWritesetLimit reports whether Galera has rolled back a transaction that is larger than wsrep_max_ws_size.
func exceedsWritesetLimit(err error) bool {
	return hasNumber(err, erUnknown) && strings.Contains(err.Error(), "Maximum writeset size exceeded")
}

// commitError wraps the error of a COMMIT in store.ErrOutcomeUnknown, unless it proves that nothing was committed. The
// errors of a node that leaves its cluster do not: the other nodes may have received the transaction.
func commitError(err error) error {
	if err == nil {
		return nil
	}
	err = recognize(err)
	if exceedsWritesetLimit(err) {
		return fmt.Errorf("idempotency: commit: %w; write less in one transaction, or raise wsrep_max_ws_size", err)
	}
	rolledBack := isConflict(err) || hasNumber(err, erLockWaitTimeout) || isReadOnly(err)
	if rolledBack {
		return wrapError("commit", err)
	}
	return fmt.Errorf("%w: %w", store.ErrOutcomeUnknown, err)
}

// wrapError implements sqlbase.Table.WrapError.
func wrapError(operation string, err error) error {
	err = recognize(err)
	switch {
	case err == nil:
		return nil
	case hasNumber(err, erNoSuchTable):
		return store.MissingTableError(operation, err)
	case isMissingObject(err):
		return store.OutdatedSchemaError(operation, err)
	case isReadOnly(err):
		return sqlbase.ReadOnlyError(operation, err)
	}
	return fmt.Errorf("idempotency: %s: %w", operation, err)
}

// explainOpenTx names the likely cause if a transaction could not begin, because earlier statements have left one open.
func explainOpenTx(err error) error {
	if hasNumber(recognize(err), erTransactionOpen) {
		return fmt.Errorf("%w; %w", err, store.ErrSessionSettings)
	}
	return err
}

// isDialError reports whether the server is unreachable.
func isDialError(err error) bool {
	var network *net.OpError
	return errors.As(err, &network) && network.Op == "dial"
}

var numberInText = regexp.MustCompile(`\bError (\d{4})(?: \(\w{5}\))?: `)

// recognize makes the error of an unknown driver or a mock classifiable, by reading its number from its text. It is
// only for errors of the library's own statements: any other text may quote a payload.
func recognize(err error) error {
	if err == nil || (Dialect{}).IsFromServer(err) {
		return err
	}
	found := numberInText.FindStringSubmatch(err.Error())
	if found == nil {
		return err
	}
	number, _ := strconv.ParseUint(found[1], 10, 16)
	return recognizedError{error: err, number: errorNumber(number)}
}

// asConflict makes an error that was caused by a conflict, but does not show it, count as one.
func asConflict(err error) error {
	explained := fmt.Errorf("%w; the transaction probably lost a conflict with another cluster node and was rolled back; retry it", err)
	return recognizedError{error: explained, number: erDeadlock}
}

// recognizedError is an error whose number was read from its text, or inferred.
type recognizedError struct {
	error

	number errorNumber
}

func (e recognizedError) Unwrap() error { return e.error }

func hasNumber(err error, numbers ...errorNumber) bool {
	return errtree.Any(err, func(err error) bool { return slices.Contains(numbers, numberOf(err)) })
}

// numberOf returns the server's error number, or 0. It does not unwrap.
func numberOf(err any) errorNumber {
	if recognized, ok := err.(recognizedError); ok {
		return recognized.number
	}
	if !isDriverError(err) {
		return 0
	}
	number := reflect.Indirect(reflect.ValueOf(err)).FieldByName("Number")
	if number.CanUint() {
		return errorNumber(number.Uint())
	}
	return 0
}

// isDriverError uses reflection because the library imports no driver, and ignores the package path so that forks of
// go-sql-driver/mysql work. It does not unwrap.
func isDriverError(err any) bool {
	value := reflect.Indirect(reflect.ValueOf(err))
	return value.Kind() == reflect.Struct && value.Type().Name() == "MySQLError"
}

// isInvalidConn finds the driver's ErrInvalidConn, which has no type of its own.
func isInvalidConn(err error) bool { return errtree.HasSentinel(err, "invalid connection") }
