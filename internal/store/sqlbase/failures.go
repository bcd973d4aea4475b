package sqlbase

import (
	"context"
	"database/sql"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// failuresPerDelete keeps a DELETE's locks brief, and its condition within SQLite's limit on the depth of expressions.
const failuresPerDelete = 250

// IsKeyRejection is the condition that the event's own key has caused the failure f.
const IsKeyRejection = "f.reason IN " + store.KeyRejections

// IsUnresolved returns the condition that the failure f is unresolved. A complete key resolves every failure of its
// event, except one of store.KeyRejections that happened after the claim. keyTable is a quoted name.
func IsUnresolved(keyTable string) string {
	return "NOT EXISTS (SELECT 1 FROM " + keyTable + " k WHERE k.source = f.source AND k.event_id = f.event_id" +
		" AND k.completed_at IS NOT NULL AND NOT (" + IsKeyRejection + " AND k.claimed_at < f.last_at))"
}

// FailureTable deletes rows of the failures table.
//
// It finds them with plain reads, and then deletes those that have not changed. A DELETE that did its own search would
// lock the keys that it reads on MySQL, and hold the write lock during the search on SQLite.
type FailureTable struct {
	// Name and KeyTable are quoted names.
	Name     string
	KeyTable string

	// Clock computes the time before which failures have expired.
	Clock Clock

	// DeleteWhere returns a DELETE for a condition that lists primary keys.
	DeleteWhere func(table, condition string) string
}

// failureVersion identifies a row until another failure is added to it.
type failureVersion struct {
	key    store.Key
	times  int64
	lastAt string
}

// versionColumns are the columns of a failureVersion.
const versionColumns = "f.source, f.event_id, f.times, CAST(f.last_at AS CHAR)"

// TrimFailures implements store.FailureWriter.
func (t FailureTable) TrimFailures(ctx context.Context, q store.Querier) (int64, error) {
	excess, err := findFailures(ctx, q, t.excessQuery())
	if err != nil {
		return 0, err
	}
	var total int64
	for chunk := range slices.Chunk(excess, failuresPerDelete) {
		deleted, err := t.deleteUnchanged(ctx, q, chunk)
		if err != nil {
			return total, err
		}
		total += deleted
	}
	return total, nil
}

// DeleteObsoleteFailures implements store.FailureLog.
func (t FailureTable) DeleteObsoleteFailures(ctx context.Context, runInTx store.TxRunner, retentions store.Retentions) error {
	for _, query := range []Query{t.excessQuery(), t.obsoleteQuery(retentions)} {
		for more := true; more; {
			var err error
			more, err = t.deleteBatch(ctx, runInTx, query)
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// excessQuery selects the rows beyond store.MaxFailures. It skips the others in the index, without reading them.
func (t FailureTable) excessQuery() Query {
	query := fmt.Sprintf("SELECT %[1]s FROM (SELECT source, event_id FROM %[2]s ORDER BY last_at DESC LIMIT %[3]d OFFSET %[4]d) AS excess\n"+
		"JOIN %[2]s f ON f.source = excess.source AND f.event_id = excess.event_id",
		versionColumns, t.Name, store.FailureBatchSize, store.MaxFailures)
	return Query{SQL: query}
}

// obsoleteQuery selects rows that have expired or are resolved.
func (t FailureTable) obsoleteQuery(retentions store.Retentions) Query {
	isExpired := bySource(retentions, func(retention time.Duration) string { return "f.last_at < " + t.Clock(retention) })
	query := fmt.Sprintf("SELECT %s FROM %s f WHERE %s OR NOT (%s) LIMIT %d",
		versionColumns, t.Name, isExpired.SQL, IsUnresolved(t.KeyTable), store.FailureBatchSize)
	return Query{SQL: query, Args: isExpired.args}
}

// deleteBatch deletes the rows that query selects, and reports whether running it again may delete more.
func (t FailureTable) deleteBatch(ctx context.Context, runInTx store.TxRunner, query Query) (more bool, err error) {
	var found []failureVersion
	err = runInTx(ctx, store.ReadOnly, func(ctx context.Context, e store.Executor) (err error) {
		found, err = findFailures(ctx, e.Conn, query)
		return err
	})
	if err != nil {
		return false, err
	}
	var total int64
	for chunk := range slices.Chunk(found, failuresPerDelete) {
		err := runInTx(ctx, store.ReadWrite, func(ctx context.Context, e store.Executor) error {
			deleted, err := t.deleteUnchanged(ctx, e.Conn, chunk)
			total += deleted
			return err
		})
		if err != nil {
			return false, err
		}
	}
	return len(found) == store.FailureBatchSize && total > 0, nil
}

func findFailures(ctx context.Context, q store.Querier, query Query) ([]failureVersion, error) {
	rows, err := q.QueryContext(ctx, query.SQL, query.Args...)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	var found []failureVersion
	for rows.Next() {
		var version failureVersion
		if err := rows.Scan(&version.key.Source, &version.key.EventID, &version.times, &version.lastAt); err != nil {
			return nil, err
		}
		found = append(found, version)
	}
	return found, rows.Err()
}

func (t FailureTable) deleteUnchanged(ctx context.Context, q store.Querier, versions []failureVersion) (int64, error) {
	const isVersion = "(source = ? AND event_id = ? AND times = ? AND last_at = ?)"
	var args []any
	for _, version := range versions {
		args = append(args, version.key.Source, version.key.EventID, version.times, version.lastAt)
	}
	condition := isVersion + strings.Repeat(" OR "+isVersion, len(versions)-1)
	result, err := q.ExecContext(ctx, t.DeleteWhere(t.Name, condition), args...)
	if err != nil {
		return 0, err
	}
	return result.RowsAffected()
}

// ExecWithSetting runs exec between a change of a session setting and its reversal, all on one connection. change returns
// the statement that reverses it, or "" if it changed nothing.
//
// An application's own pool type may send each statement to a different connection, so its settings are not changed.
func ExecWithSetting(
	ctx context.Context,
	q store.Querier,
	change func(*sql.Conn) (restore string, err error),
	exec func(store.Querier) (sql.Result, error),
) (sql.Result, error) {
	if pool, isPool := q.(*sql.DB); isPool {
		reserved, err := pool.Conn(ctx)
		if err != nil {
			return nil, err
		}
		defer reserved.Close()
		q = reserved
	}
	conn, isConn := q.(*sql.Conn)
	if !isConn {
		return exec(q)
	}
	restore, err := change(conn)
	if err != nil {
		return nil, err
	}
	if restore != "" {
		// This fails only on a broken connection. Its error must not cause a write that succeeded to be repeated.
		defer func() { _, _ = conn.ExecContext(context.WithoutCancel(ctx), restore) }()
	}
	return exec(conn)
}

// FailuresComment returns a comment for a statement that belongs to a write of failures and does not name their table.
// Package gormtest and the readers of a trace recognize it by that name. table is a quoted name.
func FailuresComment(table string) string { return "/* " + table + " */ " }

// ErrorCondition is a kind of database error, as the failures table describes it.
type ErrorCondition struct {
	// Name is the same on every database, such as "unique violation".
	Name string

	// Objects finds names in the error's text, in groups called constraint, table and column. It must not be able to
	// match a part of a value that the text quotes. It may be nil.
	Objects *regexp.Regexp
}

// Describe returns the condition's name, followed by those of the objects that an error's text is about.
func (c ErrorCondition) Describe(text string) string {
	if c.Objects == nil {
		return c.Name
	}
	groups := c.Objects.FindStringSubmatch(text)
	if groups == nil {
		return c.Name
	}
	description := c.Name
	for _, kind := range []string{"constraint", "table", "column"} {
		if index := c.Objects.SubexpIndex(kind); index >= 0 && groups[index] != "" {
			description += ", " + kind + " " + groups[index]
		}
	}
	return description
}
