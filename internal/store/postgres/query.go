package postgres

import (
	"context"
	"database/sql"
	"encoding/base64"
	"errors"
	"fmt"
	"math"
	"strconv"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// operationExecutor runs a statement, and names its operation in any error.
type operationExecutor struct {
	store.Executor

	// session is set if the application has had the transaction, and may have switched its role.
	session *sessionHabits
}

// inApplicationTx returns the executor for a transaction that the application may have had.
func (s *Store) inApplicationTx(e store.Executor) operationExecutor {
	return operationExecutor{Executor: e, session: &s.session}
}

// Exec returns the number of rows that a statement changed.
func (e operationExecutor) Exec(ctx context.Context, operation, query string, args ...any) (rows int64, err error) {
	err = e.session.outsideAPIRole(ctx, e.Executor, query, args, func(ctx context.Context, e store.Executor) error {
		rows, err = e.Exec(ctx, query, args...)
		return err
	})
	return rows, statementError(operation, err)
}

// Query calls scan for each row.
func (e operationExecutor) Query(ctx context.Context, operation string, scan func(*sql.Rows) error, query string, args ...any) error {
	err := e.session.outsideAPIRole(ctx, e.Executor, query, args, func(ctx context.Context, e store.Executor) error {
		return e.Query(ctx, scan, query, args...)
	})
	return statementError(operation, err)
}

// opStoreResponse is the operation that follows the handler.
const opStoreResponse = "store the response"

// statementError adds the operation to an error, and wraps store.ErrSchema if the table is missing or differs. It
// returns nil if err is nil.
func statementError(operation string, err error) error {
	switch {
	case err == nil:
		return nil
	case operation == opStoreResponse && (Dialect{}).IsTableInaccessible(err):
		// The claim has just used the table, so the handler must have changed the session.
		return fmt.Errorf("idempotency: %s: %w; if the handler changes the role or search_path, restore it before returning "+
			"(RESET ROLE), or grant that role SELECT and UPDATE on the idempotency keys table, unless an HTTP API uses it", operation, err)
	case operation == opStoreResponse && (Dialect{}).IsTxAborted(err):
		return fmt.Errorf("idempotency: %s: %w: %w", operation, store.ErrIgnoredFailure, err)
	case isUndefinedTable(err):
		return store.MissingTableError(operation, err)
	case isSchemaMismatch(err):
		return store.OutdatedSchemaError(operation, err)
	case operation == opStoreResponse: // A slow handler or its response may have caused the loss of the connection.
		return fmt.Errorf("idempotency: %s: %w", operation, err)
	}
	return fmt.Errorf("idempotency: %s: %w", operation, store.MarkIfConnectionLost(err))
}

// forEachRow calls scan for each row of a query, without logging it. Queries of one row use it too, because GORM's
// statement cache returns a Row that panics if the statement could not be prepared.
func forEachRow(ctx context.Context, q store.Querier, scan func(*sql.Rows) error, query string, args ...any) error {
	_, err := store.ScanRows(ctx, q, scan, query, args...)
	return err
}

// scanInto returns a scan function for a query of at most one row.
func scanInto(dest ...any) func(*sql.Rows) error {
	return func(rows *sql.Rows) error { return rows.Scan(dest...) }
}

// collectRows returns the result of scan for each row of a query.
func collectRows[T any](ctx context.Context, q store.Querier, scan func(*sql.Rows) (T, error), query string, args ...any) ([]T, error) {
	var values []T
	collect := func(rows *sql.Rows) error {
		value, err := scan(rows)
		if err != nil {
			return err
		}
		values = append(values, value)
		return nil
	}
	if err := forEachRow(ctx, q, collect, query, args...); err != nil {
		return nil, err
	}
	return values, nil
}

// Statements return their columns in encodings that do not depend on the session's settings. The server converts text
// to client_encoding, even in the binary format. A driver that requests the text format gets bytes according to
// bytea_output and times according to DateStyle, and pgx parses only one form of each.

func encodedBytes(column string) string { return "encode(" + column + ", 'base64')" }

func encodedText(column string) string { return encodedBytes("convert_to(" + column + ", 'UTF8')") }

// plainOrEncoded returns two columns, one of which is NULL. It avoids base64 where it can, because encoding a response
// of a megabyte takes longer than the rest of the statement.
func plainOrEncoded(column string) string {
	return "CASE current_setting('bytea_output') WHEN 'hex' THEN " + column + " END,\n" +
		"CASE current_setting('bytea_output') WHEN 'escape' THEN " + encodedBytes(column) + " END"
}

func encodedTime(column string) string { return "encode(timestamptz_send(" + column + "), 'hex')" }

// base64Bytes scans the result of encodedBytes or encodedText. NULL leaves it unchanged.
type base64Bytes []byte

// Scan implements sql.Scanner.
func (b *base64Bytes) Scan(column any) error {
	var text sql.NullString
	if err := text.Scan(column); err != nil {
		return err //nolint:wrapcheck // database/sql adds the column's name.
	}
	if !text.Valid {
		return nil
	}
	decoded, err := base64.StdEncoding.DecodeString(text.String)
	if err != nil {
		return fmt.Errorf("decode base64 column: %w", err)
	}
	*b = decoded
	return nil
}

// hexTime scans the result of encodedTime: the microseconds since postgresEpoch, in hexadecimal.
type hexTime time.Time

// postgresEpoch is the origin of PostgreSQL's binary timestamps.
var postgresEpoch = time.Date(2000, time.January, 1, 0, 0, 0, 0, time.UTC)

// Scan implements sql.Scanner.
func (t *hexTime) Scan(column any) error {
	text, isString := column.(string)
	if !isString {
		text = fmt.Sprintf("%s", column) // Some drivers return bytes.
	}
	bits, err := strconv.ParseUint(text, 16, 64)
	if err != nil {
		return fmt.Errorf("decode timestamp column: %w", err)
	}
	micros := int64(bits) //nolint:gosec // The value is in two's complement.
	if micros == math.MaxInt64 || micros == math.MinInt64 {
		return errors.New("timestamp is infinite")
	}
	*t = hexTime(time.Unix(postgresEpoch.Unix()+micros/1e6, micros%1e6*1e3).UTC())
	return nil
}
