package postgres

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// schemaError lists everything that is wrong with a table, so that an operator can fix it all in one pass.
type schemaError struct {
	table    store.Table
	problems []string

	// onlyTriggers means that triggers are the only problem.
	onlyTriggers bool
}

func newSchemaError(table store.Table, problems []problem) *schemaError {
	e := &schemaError{table: table, onlyTriggers: len(problems) == 1 && problems[0].kind == problemTrigger}
	for _, p := range problems {
		e.problems = append(e.problems, p.message)
	}
	return e
}

func (e *schemaError) Error() string {
	return fmt.Sprintf("table %s cannot be used: %s", e.table, strings.Join(e.problems, "; "))
}

func (e *schemaError) Unwrap() error {
	return store.ErrSchema
}

// IsTriggerWarning reports whether an error of [CheckSchema] is only about triggers. Most triggers just fill in a
// column, and the catalog cannot distinguish them from those that discard a claim.
func IsTriggerWarning(err error) bool {
	var e *schemaError
	return errors.As(err, &e) && e.onlyTriggers
}

// CheckSchema reads the catalog and rejects a table on which the guarantees would not hold. Its errors wrap
// [store.ErrSchema], unless the catalog could not be read. It resolves the name as a claim does: through the search
// path, unless it is qualified.
//
// It needs only the USAGE privilege on the table's schema. It evaluates row-level security for the current role.
func CheckSchema(ctx context.Context, q store.Querier, t store.Table) error {
	if err := checkServerVersion(ctx, q, t); err != nil {
		return err
	}
	problems, err := collectRows(ctx, q, scanProblem, problemsQuery, t.Quoted())
	if err != nil {
		return fmt.Errorf("read the system catalog: %w", err)
	}
	if len(problems) > 0 && problems[0].kind == problemFatal {
		return &schemaError{table: t, problems: []string{problems[0].message}}
	}

	indexes, err := readUniqueIndexes(ctx, q, t)
	if err != nil {
		return fmt.Errorf("read the table's unique indexes: %w", err)
	}
	for _, message := range uniqueIndexProblems(t, indexes) {
		problems = append(problems, problem{message: message})
	}
	if len(problems) == 0 {
		return nil
	}
	return newSchemaError(t, problems)
}

const minServerVersion = 12

// checkServerVersion must run first, because problemsQuery fails on an older server.
func checkServerVersion(ctx context.Context, q store.Querier, t store.Table) error {
	var number int
	var version string
	const query = `SELECT pg_catalog.current_setting('server_version_num')::int, pg_catalog.current_setting($1::text)`
	if err := forEachRow(ctx, q, scanInto(&number, &version), query, "server_version"); err != nil {
		return fmt.Errorf("read the server version: %w", err)
	}
	if number < minServerVersion*10000 {
		message := fmt.Sprintf("PostgreSQL %s is too old: version %d or newer is required", version, minServerVersion)
		return &schemaError{table: t, problems: []string{message}}
	}
	return nil
}

// problem is one thing that is wrong with the table.
type problem struct {
	kind    problemKind
	message string
}

// problemKind is the first column of problemsQuery. It is empty for an ordinary problem.
type problemKind string

const (
	// problemFatal means that the table is missing or is not a key table, so other problems are not worth reporting.
	problemFatal problemKind = "fatal"

	// problemTrigger may be harmless. See [IsTriggerWarning].
	problemTrigger problemKind = "trigger"
)

func scanProblem(rows *sql.Rows) (problem, error) {
	var p problem
	err := rows.Scan(&p.kind, &p.message)
	return p, err
}
