package verdict

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// If a handler ignored a failed write, its key would commit without that write, and every resend would be a replay. The delivery
// therefore fails, unless the handler has evidently dealt with the error:
//
//   - The error is a violation of a constraint or a trigger's rule, which handlers use to make decisions.
//   - The handler has rolled back to a savepoint before the write. See internal/txscope/writes.go.
//   - The response tells the sender that its event was rejected: see Evidence.CheckResponse.

// expectedWriteErrors are the errors of GORM that a handler may ignore.
var expectedWriteErrors = []error{
	// TranslateError puts these in place of a violation.
	gorm.ErrDuplicatedKey,
	gorm.ErrForeignKeyViolated,
	gorm.ErrCheckConstraintViolated,

	// There was no row to write, so GORM has sent nothing.
	gorm.ErrEmptySlice,
	gorm.ErrMissingWhereClause,
}

// DescribeFailedWrite returns a text without any value, or "" if a handler may ignore that error of a write.
func DescribeFailedWrite(keys store.Store, query string, err error) string {
	if keys.IsViolation(err) || isAny(err, expectedWriteErrors) {
		return ""
	}
	reason := writeErrorReason(keys, err)
	table := sqltext.WrittenTable(query)
	if table == "" {
		return reason
	}
	// A reason such as "not-null violation, column c, table t" keeps its table only if that is another one, as for a trigger.
	unqualified := table[strings.LastIndex(table, ".")+1:]
	parts := slices.DeleteFunc(strings.Split(reason, ", "), func(part string) bool { return part == "table "+unqualified })
	return fmt.Sprintf("%s in a write to %q", strings.Join(parts, ", "), table)
}

func writeErrorReason(keys store.Store, err error) string {
	reason := keys.Failures().Reason(err)
	switch {
	case reason != "":
		return reason
	case errors.Is(err, gorm.ErrInvalidField): // It comes from TranslateError.
		return "undefined column"
	case errors.Is(err, context.Canceled):
		return "cancelled context"
	}
	return "client-side error"
}

// failedWriteError returns nil unless the handler has ignored a failed write.
func (e Evidence) failedWriteError() error {
	if e.FailedWrite != "" {
		return ignoredWriteError{write: e.FailedWrite}
	}
	return nil
}

// ignoredWriteError does not wrap the database's error, whose text may quote the payload.
type ignoredWriteError struct{ write string }

func (e ignoredWriteError) Error() string {
	return fmt.Sprintf("idempotency: the handler ignored a failed write and was rolled back: %s; return that error, "+
		"or if the handler can do without the write, make it in OnCommit, or roll it back to a savepoint, as tx.Transaction does; "+
		"a Transaction on any other handle needs a second one nested in it", e.write)
}

func (ignoredWriteError) Unwrap() error { return store.ErrIgnoredFailure }
