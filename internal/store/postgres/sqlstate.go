package postgres

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/errtree"
)

// SQLState is err's SQLSTATE, or "". It is read through an interface, so that pgx, lib/pq and errors that wrap theirs all
// classify alike.
func SQLState(err error) string {
	var coded interface{ SQLState() string }
	if errors.As(err, &coded) {
		return coded.SQLState()
	}
	return ""
}

// Dialect implements store.Dialect for PostgreSQL.
type Dialect struct{}

// IsFromServer implements store.Dialect.
func (Dialect) IsFromServer(err error) bool { return SQLState(err) != "" }

// IsTxAborted implements store.Dialect.
func (Dialect) IsTxAborted(err error) bool { return SQLState(err) == "25P02" } // in_failed_sql_transaction

// IsTransient implements store.Dialect. A lost connection to another service looks the same.
func (s Dialect) IsTransient(err error) bool {
	if errors.Is(err, driver.ErrBadConn) {
		return true
	}
	if !s.IsFromServer(err) {
		return errtree.HasNetworkError(err) || errtree.Any(err, isSafeToRetry)
	}
	return hasState(
		err,
		"08",    // connection_exception
		"40",    // transaction_rollback
		"57P0",  // the server stops, or starts
		"55P03", // lock_not_available
		"53200", // out_of_memory: there are no locks left
		"53300", // too_many_connections
	)
}

// isSafeToRetry reports whether pgx failed before it sent anything.
func isSafeToRetry(err error) bool {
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

// IsolationQuery implements store.Dialect.
func (Dialect) IsolationQuery() string { return "SHOW transaction_isolation" }

// QuoteIdent implements store.Dialect.
func (Dialect) QuoteIdent(name string) string { return store.QuoteName(name) }

// Syntax implements store.Dialect.
func (Dialect) Syntax() sqltext.Syntax { return sqltext.Standard }

// ErrorAbortsTx implements store.Dialect.
func (Dialect) ErrorAbortsTx() bool { return true }

// TxEnded implements store.Dialect. An error leaves the transaction aborted.
func (Dialect) TxEnded(context.Context, gorm.ConnPool) bool { return false }

// TxControl implements store.Dialect.
func (Dialect) TxControl(query string) (word string, ok bool) { return sqltext.EndsTransaction(query) }

// Reason says which condition of the server's an error is, without what a payload may have put into the text, or "".
func (Dialect) Reason(err error) string {
	state := SQLState(err)
	if state == "" {
		return ""
	}
	return cmp.Or(conditionNames[state], "SQLSTATE "+state) + objectNames(err)
}

// conditionNames are the SQLSTATEs that handlers meet most.
var conditionNames = map[string]string{
	"23502": "not-null violation", "23503": "foreign-key violation", "23505": "unique violation", "23514": "check violation",
	"40001": "serialization failure", "40P01": "deadlock", "42P01": "undefined table", "42703": "undefined column", "57014": "query cancelled",
}

// objectNames are the names that the database gives with an error. pgx and lib/pq have them in fields.
func objectNames(err error) (names string) {
	var coded interface {
		error
		SQLState() string
	}
	errors.As(err, &coded)
	fields := reflect.Indirect(reflect.ValueOf(coded))
	if fields.Kind() != reflect.Struct {
		return ""
	}
	for _, kind := range []string{"Constraint", "Table", "Column"} {
		for _, field := range []string{kind + "Name", kind} {
			if name := fields.FieldByName(field); name.Kind() == reflect.String && name.String() != "" {
				names += ", " + strings.ToLower(kind) + " " + name.String()
			}
		}
	}
	return names
}

// isConflict reports whether err asks for the transaction to be started over: a serialization failure or a deadlock.
func isConflict(err error) bool {
	switch SQLState(err) {
	case "40001", "40P01":
		return true
	}
	return false
}

// isNotOneRow reports whether Statements.CompleteOne failed by itself, since it did not change exactly one row.
func isNotOneRow(err error) bool { return SQLState(err) == "22012" } // division_by_zero

// IsTableInaccessible reports whether a statement of ours failed because the role may not use the table, or the search path does
// not lead to it.
func (Dialect) IsTableInaccessible(err error) bool {
	switch SQLState(err) {
	case "42501", // insufficient_privilege
		"42P01", // undefined_table
		"3F000": // invalid_schema_name
		return true
	}
	return false
}

// isSchemaMismatch reports whether a statement of ours failed because the table is missing or is not the one that the
// migrations create.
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

// commitRollbackMessages are the texts of the drivers' own errors for a COMMIT that the server answered with ROLLBACK. They
// have no SQLSTATE, and are certain: pgx's ErrTxCommitRollback and lib/pq's errInFailedTransaction.
var commitRollbackMessages = []string{
	"commit unexpectedly resulted in rollback",
	"could not complete operation in a failed transaction",
}

// CertainlyRolledBack reports whether an error of COMMIT proves that nothing was committed. Anything else may mean that
// the server committed and its answer was lost: a connection that broke, a server that was going down, a context that
// ended while COMMIT was on its way.
func CertainlyRolledBack(err error) bool {
	if state := SQLState(err); state != "" {
		return !isOutcomeUnknown(state)
	}
	text := strings.ToLower(err.Error())
	for _, certain := range commitRollbackMessages {
		if strings.Contains(text, certain) {
			return true
		}
	}
	return false
}

// isOutcomeUnknown is true for connection exceptions, operator intervention, system and internal errors, and for
// statement_completion_unknown.
func isOutcomeUnknown(state string) bool {
	if state == "40003" {
		return true
	}
	for _, class := range []string{"08", "57P", "58", "XX"} {
		if strings.HasPrefix(state, class) {
			return true
		}
	}
	return false
}

// CommitError says what an error of COMMIT means: nothing was kept, or nobody knows, which is ErrOutcomeUnknown.
func (Dialect) CommitError(err error) error {
	switch {
	case err == nil:
		return nil
	case CertainlyRolledBack(err) && SQLState(err) == "":
		return fmt.Errorf("idempotency: commit: %s: %w", ignoredErrorHint, err)
	case CertainlyRolledBack(err):
		return fmt.Errorf("idempotency: commit: %w", err)
	case errors.Is(err, sql.ErrTxDone):
		return fmt.Errorf("%w: before the commit the handler, other code or the context's end had ended the transaction: %w", store.ErrOutcomeUnknown, err)
	}
	return fmt.Errorf("%w: %w", store.ErrOutcomeUnknown, err)
}

// SessionIsolationQuery implements store.Dialect.
func (Dialect) SessionIsolationQuery() string { return "SHOW default_transaction_isolation" }

// CurrentRead implements store.Dialect. PostgreSQL cannot read past a snapshot; it rejects the update of a stale row.
func (Dialect) CurrentRead(query string) string { return query }
