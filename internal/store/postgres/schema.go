package postgres

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// schemaError names everything that is wrong with one table, so that an operator repairs it in one go.
type schemaError struct {
	table        store.Table
	problems     []string
	onlyTriggers bool // they are the only problem
}

func (e *schemaError) Error() string {
	return fmt.Sprintf("the table %s cannot be used: %s", e.table, strings.Join(e.problems, "; "))
}

func (e *schemaError) Unwrap() error {
	return store.ErrSchema
}

// IsTriggerWarning reports whether an error of [CheckSchema] is about triggers alone. Most of them fill a column, and no
// catalogue tells them from those that drop a claim.
func IsTriggerWarning(err error) bool {
	var e *schemaError
	return errors.As(err, &e) && e.onlyTriggers
}

// CheckSchema reads the catalogue and refuses a table on which the protocol would not hold. Its errors wrap
// [store.ErrSchema], but for those of reading. The table is found as the claim finds it: through the search path unless
// it is qualified.
//
// It needs no more than the right to use the table's schema. What row-level security hides it judges for the role that
// asks.
func CheckSchema(ctx context.Context, q store.Querier, t store.Table) error {
	if err := checkServerVersion(ctx, q, t); err != nil {
		return err
	}
	var problems []problem
	err := eachRow(ctx, q, problemsQuery, t.Quoted(), func(scan func(...any) error) error {
		var p problem
		err := scan(&p.kind, &p.message)
		problems = append(problems, p)
		return err
	})
	if err != nil {
		return fmt.Errorf("read the catalogue: %w", err)
	}
	if len(problems) > 0 && problems[0].kind == problemFatal {
		return &schemaError{table: t, problems: []string{problems[0].message}}
	}
	keys, err := readUniqueIndexes(ctx, q, t)
	if err != nil {
		return fmt.Errorf("read the catalogue's indexes: %w", err)
	}
	var sentences []string
	for _, p := range problems {
		sentences = append(sentences, p.message)
	}
	if sentences = append(sentences, uniqueIndexProblems(t, keys)...); len(sentences) > 0 {
		return &schemaError{t, sentences, len(sentences) == 1 && len(problems) == 1 && problems[0].kind == problemTrigger}
	}
	return nil
}

const minServerVersion = 12

// checkServerVersion comes first: an older server does not know what the next query asks.
func checkServerVersion(ctx context.Context, q store.Querier, t store.Table) error {
	var number int
	var version string
	err := eachRow(ctx, q, `SELECT pg_catalog.current_setting('server_version_num')::int, pg_catalog.current_setting($1::text)`, "server_version",
		func(scan func(...any) error) error { return scan(&number, &version) })
	if err != nil {
		return fmt.Errorf("read the server's version: %w", err)
	}
	if number < minServerVersion*10000 {
		return &schemaError{table: t, problems: []string{fmt.Sprintf("the server is PostgreSQL %s: want %d or newer", version, minServerVersion)}}
	}
	return nil
}

// problem is what is wrong with the table, as a sentence.
type problem struct{ kind, message string }

// The kinds of problems that are not the usual one.
const (
	problemFatal   = "alone"   // nobody would repair the table, so that nothing else is worth telling
	problemTrigger = "perhaps" // it may be right: see MayBeRight
)

// eachRow calls visit for every row of a query with one parameter.
func eachRow(ctx context.Context, q store.Querier, query, arg string, visit func(scan func(...any) error) error) error {
	return eachRowOf(ctx, q, query, []any{arg}, visit)
}

// eachRowOf calls visit for every row of a query. It is not QueryRow: GORM's prepared-statement pools return a Row that
// panics when the preparation has failed.
func eachRowOf(ctx context.Context, q store.Querier, query string, args []any, visit func(scan func(...any) error) error) (err error) {
	rows, err := q.QueryContext(ctx, query, args...)
	if err != nil {
		return err
	}
	defer func() {
		err = errors.Join(err, rows.Close())
	}()
	for rows.Next() {
		if err := visit(rows.Scan); err != nil {
			return err
		}
	}
	return rows.Err()
}
