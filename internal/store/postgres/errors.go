package postgres

import (
	"cmp"
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/errtree"
)

// SQLState returns the SQLSTATE of err, or "".
func SQLState(err error) string {
	if coded, ok := errors.AsType[serverError](err); ok {
		return coded.SQLState()
	}
	return ""
}

// serverError matches the errors of both pgx and lib/pq.
type serverError interface {
	error
	SQLState() string
}

// IsFromServer implements store.Dialect.
func (Dialect) IsFromServer(err error) bool { return SQLState(err) != "" }

// IsTxAborted implements store.Dialect.
func (Dialect) IsTxAborted(err error) bool { return SQLState(err) == "25P02" } // in_failed_sql_transaction

// IsTransient implements store.Dialect. A lost connection to another service looks the same.
func (d Dialect) IsTransient(err error) bool {
	if errors.Is(err, driver.ErrBadConn) {
		return true
	}
	if !d.IsFromServer(err) {
		return errtree.HasNetworkError(err) || errtree.Any(err, isSafeToRetry) || errtree.Any(err, isConnClosed)
	}
	return errtree.Any(err, isUpstreamFailure) || hasState(
		err,
		"08",    // connection_exception
		"40",    // transaction_rollback
		"57P0",  // the server is shutting down or starting up
		"55P03", // lock_not_available
		"53200", // out_of_memory: the lock table is full
		"53300", // too_many_connections
	)
}

// IsUnavailable implements store.Dialect.
func (Dialect) IsUnavailable(err error) bool {
	if store.IsConnectionFailure(err) || errtree.HasDialError(err) || errtree.Any(err, isConnectionFailure) {
		return true
	}
	return hasState(
		err,
		"0800",  // connection_exception, except protocol_violation, which a statement's data can cause
		"25006", // read_only_sql_transaction
		"40001", // serialization_failure
		"40P01", // deadlock_detected
		"53100", // disk_full
		"53300", // too_many_connections
		"55P03", // lock_not_available
		"57P0",  // the server is shutting down or starting up
	)
}

// The functions from here to isConnClosed do not unwrap.

// isConnectionFailure reports whether a connection could not be opened, or no longer leads to a server.
func isConnectionFailure(err error) bool {
	return isConnectError(err) || isLoginRejected(err) || isConnClosed(err) || isUpstreamFailure(err)
}

// isUpstreamFailure reports whether a pooler or a Citus coordinator cannot reach the server behind it.
func isUpstreamFailure(err error) bool { return isPoolerFailure(err) || isWorkerLost(err) }

// isLoginRejected recognizes the errors of a login as lib/pq returns them, and as a pooler passes them on. A statement
// can have the same SQLSTATEs, but not the severity.
func isLoginRejected(err error) bool {
	return textField(err, "Severity") == "FATAL" && hasState(
		err,
		"28",    // invalid_authorization_specification
		"3D000", // invalid_catalog_name
		"42501", // insufficient_privilege
		"55000", // the database does not accept connections
	)
}

// isPoolerFailure reports whether a pooler has no server for its client. Poolers use one SQLSTATE for most of their
// errors. PostgreSQL uses the same ones, but always names its source file.
func isPoolerFailure(err error) bool {
	fromPooler := textField(err, "Severity") == "FATAL" && textField(err, "File") == "" && hasState(
		err,
		"08P01", // PgBouncer
		"58000", // PgCat
		"XX000", // Supavisor
	)
	return fromPooler && !hasMessage(err, poolerStatementErrors)
}

// poolerStatementErrors begin the messages of a pooler that a statement or a slow handler can cause.
var poolerStatementErrors = []string{
	"query timeout",
	"query_timeout",
	"pool statement timeout",
	"transaction timeout",
	"idle transaction timeout",
	"bad packet",
	"server conn crashed",
}

// isWorkerLost reports whether Citus has lost a connection to a worker, for which it often has no SQLSTATE of its own.
func isWorkerLost(err error) bool {
	return SQLState(err) == "XX000" && hasMessage(err, lostWorkerErrors) // internal_error
}

// lostWorkerErrors begin the message of Citus, and those of libpq that it passes on.
var lostWorkerErrors = []string{
	"failure on connection marked as essential",
	"server closed the connection unexpectedly",
	"could not receive data from server",
	"could not send data to server",
	"no connection to the server",
	"SSL connection has been closed unexpectedly",
	"SSL SYSCALL error",
}

func hasMessage(err error, prefixes []string) bool {
	message := textField(err, "Message")
	return slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(message, prefix) })
}

// isConnectError reports whether pgx could not open a connection. It uses reflection because the library imports no
// driver.
func isConnectError(err error) bool { return reflect.TypeOf(err).String() == "*pgconn.ConnectError" }

// isConnClosed reports whether pgx found its connection closed. Old versions have no exported value for that.
func isConnClosed(err error) bool {
	_, fromPgx := err.(store.PgxError) //nolint:errorlint // errtree does the unwrapping.
	return fromPgx && err.Error() == "conn closed"
}

// isSafeToRetry reports whether pgx failed before it sent anything, and not because the statement's context had ended.
func isSafeToRetry(err error) bool {
	if errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		return false
	}
	var retryable interface{ SafeToRetry() bool }
	return errors.As(err, &retryable) && retryable.SafeToRetry()
}

// hasState reports whether any error in err's tree has an SQLSTATE with one of the prefixes.
func hasState(err error, prefixes ...string) bool {
	return errtree.Any(err, func(err error) bool {
		state := SQLState(err)
		return slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(state, prefix) })
	})
}

// IsLockTimeout implements store.Dialect.
func (Dialect) IsLockTimeout(err error) bool { return hasState(err, "55P03") } // lock_not_available

// IsInterrupted implements store.Dialect.
func (Dialect) IsInterrupted(err error) bool {
	return hasState(err, "57014", "53") // query_canceled, insufficient_resources
}

// IsViolation implements store.Dialect.
func (Dialect) IsViolation(err error) bool {
	switch SQLState(err) {
	case "23505", // unique_violation
		"23001", // restrict_violation
		"23503", // foreign_key_violation
		"23P01", // exclusion_violation
		"P0001": // raise_exception
		return true
	case "23514": // check_violation
		return !errtree.Any(err, isMissingPartition)
	}
	return errtree.Any(err, isRaised)
}

// isRaised recognizes the error of PL/pgSQL's RAISE, which can have any code. It does not unwrap.
func isRaised(err error) bool { return textField(err, "Routine") == "exec_stmt_raise" }

// isMissingPartition recognizes the check_violation of a row for which a table has no partition. It does not unwrap.
func isMissingPartition(err error) bool { return textField(err, "Routine") == "ExecFindPartition" }

// isConflict reports whether err is a serialization failure or a deadlock, after which the transaction should be
// retried.
func isConflict(err error) bool {
	switch SQLState(err) {
	case "40001", "40P01":
		return true
	}
	return false
}

func isLockTableFull(err error) bool { return SQLState(err) == "53200" } // out_of_memory

func isForbidden(err error) bool { return SQLState(err) == "42501" } // insufficient_privilege

// isNotOneRow reports whether Statements.CompleteOne failed on purpose, because it did not change exactly one row.
func isNotOneRow(err error) bool { return SQLState(err) == "22012" } // division_by_zero

// IsTableInaccessible reports whether one of the library's statements failed because the role may not use the table, or
// the search path does not contain it.
func (Dialect) IsTableInaccessible(err error) bool {
	switch SQLState(err) {
	case "42501", // insufficient_privilege
		"42P01", // undefined_table
		"3F000": // invalid_schema_name
		return true
	}
	return false
}

func isUndefinedTable(err error) bool { return SQLState(err) == "42P01" }

// isSchemaMismatch reports whether one of the library's statements failed because the table is missing, or differs from
// the one that the migrations create.
func isSchemaMismatch(err error) bool {
	switch SQLState(err) {
	case "42P01", // undefined_table
		"42703", // undefined_column
		"42804", // datatype_mismatch
		"42P10", // no unique constraint matches ON CONFLICT
		"42809", // wrong_object_type
		"3F000", // invalid_schema_name
		"55000": // ON CONFLICT with a deferrable constraint
		return true
	}
	return false
}

// commitRollbackMessages are the drivers' own errors for a COMMIT to which the server responded with ROLLBACK: pgx's
// ErrTxCommitRollback and lib/pq's errInFailedTransaction. They have no SQLSTATE, but the outcome is certain.
var commitRollbackMessages = []string{
	"commit unexpectedly resulted in rollback",
	"could not complete operation in a failed transaction",
}

// CertainlyRolledBack reports whether an error of COMMIT proves that nothing was committed. After any other error, the
// server may have committed and its response was lost: the connection broke, the server was shutting down, or the
// context ended while COMMIT was in progress.
func CertainlyRolledBack(err error) bool {
	state := SQLState(err)
	if state != "" {
		return !isOutcomeUnknown(state)
	}
	text := strings.ToLower(err.Error())
	return slices.ContainsFunc(commitRollbackMessages, func(message string) bool { return strings.Contains(text, message) })
}

// isOutcomeUnknown is true for connection exceptions, operator intervention, system and internal errors, and for
// statement_completion_unknown.
func isOutcomeUnknown(state string) bool {
	if state == "40003" { // statement_completion_unknown
		return true
	}
	return slices.ContainsFunc([]string{"08", "57P", "58", "XX"}, func(class string) bool { return strings.HasPrefix(state, class) })
}

// CommitError wraps an error of COMMIT. The result wraps store.ErrOutcomeUnknown unless the transaction was certainly
// rolled back.
func (Dialect) CommitError(err error) error {
	switch {
	case err == nil:
		return nil
	case CertainlyRolledBack(err) && SQLState(err) == "":
		return fmt.Errorf("idempotency: commit: %w: %w", store.ErrIgnoredFailure, err)
	case CertainlyRolledBack(err):
		return fmt.Errorf("idempotency: commit: %w", err)
	}
	return fmt.Errorf("%w: %w", store.ErrOutcomeUnknown, err)
}

// Reason implements store.FailureLog. It names the server's error condition and omits the message, which may quote a
// payload.
func (Dialect) Reason(err error) string {
	state := SQLState(err)
	if state == "" {
		return ""
	}
	return cmp.Or(conditionNames[state], "SQLSTATE "+state) + objectNames(err)
}

// conditionNames names the SQLSTATEs that are most common in handlers.
var conditionNames = map[string]string{
	"23502": "not-null violation",
	"23503": "foreign-key violation",
	"23505": "unique violation",
	"23514": "check violation",
	"40001": "serialization failure",
	"40P01": "deadlock",
	"42P01": "undefined table",
	"42703": "undefined column",
	"57014": "query cancelled",
}

// objectNames returns the names of the constraint, table and column that an error is about.
func objectNames(err error) (names string) {
	coded, ok := errors.AsType[serverError](err)
	if !ok {
		return ""
	}
	for _, kind := range []string{"Constraint", "Table", "Column"} {
		for _, field := range []string{kind + "Name", kind} {
			if name := textField(coded, field); name != "" {
				names += ", " + strings.ToLower(kind) + " " + name
			}
		}
	}
	return names
}

// textField returns an exported field of an error of pgx or lib/pq, or "". It uses reflection because this package
// imports no driver.
func textField(err error, name string) string {
	_, coded := err.(interface{ SQLState() string }) // A wrapper does not have the fields.
	fields := reflect.Indirect(reflect.ValueOf(err))
	if !coded || fields.Kind() != reflect.Struct {
		return ""
	}
	field := fields.FieldByName(name)
	if field.Kind() != reflect.String {
		return ""
	}
	return field.String()
}
