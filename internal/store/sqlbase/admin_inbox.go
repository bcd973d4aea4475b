package sqlbase

import (
	"context"
	"database/sql"
	"slices"
	"strconv"
	"strings"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// The conditions on a message's state.
var (
	isDead    = Condition{SQL: "run_at IS NULL"}
	isPending = Condition{SQL: "run_at IS NOT NULL"}
)

func (i Inbox) isNotDue() Condition { return Condition{SQL: "run_at > " + i.EndOfTick} }

// isSafeToRun returns the condition that a message is not past its SafeUntil.
func (i Inbox) isSafeToRun() Condition {
	return Condition{SQL: "(safe_until IS NULL OR safe_until >= " + i.Now + ")"}
}

// Probe implements store.Inbox.
func (i Inbox) Probe(ctx context.Context, e store.Executor) error {
	err := i.readBounded(ctx, e, func(*sql.Rows) error { return nil }, i.selectSummaries("")+" LIMIT 0")
	if i.IsMissingTable(err) {
		return &store.InboxSchemaError{Table: i.Table, Cause: store.ErrNoInbox}
	}
	return i.WrapError("read the table", err)
}

// Backlog implements store.Inbox.
func (i Inbox) Backlog(ctx context.Context, e store.Executor) ([]store.SourceBacklog, error) {
	ctx, cancel := WithBoundedTimeout(ctx)
	defer cancel()
	var backlog []store.SourceBacklog
	err := i.RunInTx(ctx, e.Conn, store.ReadOnly, func(tx gorm.ConnPool) error {
		e.Conn = tx
		sources, err := i.sources(ctx, e)
		if err != nil {
			return err
		}
		backlog, err = store.CountBacklog(sources, func(source string, limit int64) (store.SourceBacklog, error) {
			return i.countSource(ctx, e, source, limit)
		})
		return err
	})
	if err != nil {
		return nil, i.WrapError("count messages", err)
	}
	return backlog, nil
}

// Sources implements store.InboxAdmin.
func (i Inbox) Sources(ctx context.Context, e store.Executor) (sources []string, err error) {
	ctx, cancel := WithBoundedTimeout(ctx)
	defer cancel()
	err = i.RunInTx(ctx, e.Conn, store.ReadOnly, func(tx gorm.ConnPool) error {
		e.Conn = tx
		sources, err = i.sources(ctx, e)
		return err
	})
	if err != nil {
		return nil, i.WrapError("list the sources", err)
	}
	return sources, nil
}

// sources returns the sources that have messages.
func (i Inbox) sources(ctx context.Context, e store.Executor) ([]string, error) {
	var sources []string
	for previous := ""; ; {
		var next sql.NullString
		err := e.Query(ctx, scanInto(&next), i.Bounded(i.NextSource), previous)
		if err != nil || !next.Valid {
			return sources, err
		}
		previous = next.String
		sources = append(sources, previous)
	}
}

// countSource counts up to limit pending messages of a source, and as many dead letters.
func (i Inbox) countSource(ctx context.Context, e store.Executor, source string, limit int64) (store.SourceBacklog, error) {
	upToLimit := " LIMIT " + strconv.FormatInt(limit, 10)
	query := `SELECT pending, retrying, dead, CAST(retrying_since AS CHAR),
  CAST(received_at AS CHAR), CAST(run_at AS CHAR), CAST(failed_at AS CHAR), CAST(` + i.Now + ` AS CHAR)
FROM (SELECT COUNT(*) AS pending, COUNT(failed_at) AS retrying, MIN(received_at) AS received_at, MIN(run_at) AS run_at,
  MIN(CASE WHEN failed_at IS NOT NULL THEN received_at END) AS retrying_since FROM (
  SELECT run_at, received_at, failed_at FROM ` + i.Name + i.DueHint + ` WHERE source = ? AND ` + isPending.SQL + ` ORDER BY run_at` + upToLimit + `
) AS messages) AS p, (SELECT COUNT(*) AS dead, MIN(failed_at) AS failed_at FROM (
  SELECT failed_at FROM ` + i.Name + i.DeadOfSourceHint + ` WHERE source = ? AND ` + isDead.SQL + ` ORDER BY failed_at` + upToLimit + `
) AS letters) AS d`
	var (
		pending, retrying, dead                         int64
		retryingSince, receivedAt, runAt, failedAt, now time.Time
	)
	scan := scanInto(&pending, &retrying, &dead, (*optionalTime)(&retryingSince),
		(*optionalTime)(&receivedAt), (*optionalTime)(&runAt), (*optionalTime)(&failedAt), (*Time)(&now))
	if err := e.Query(ctx, scan, i.Bounded(query), source, source); err != nil {
		return store.SourceBacklog{}, err
	}
	return store.SourceBacklog{
		Source:         source,
		Pending:        pending,
		Retrying:       retrying,
		Dead:           dead,
		OldestPending:  store.Age(receivedAt, now),
		OldestRetrying: store.Age(retryingSince, now),
		OldestDead:     store.Age(failedAt, now),
		Overdue:        store.Age(runAt, now),
	}, nil
}

// CountRetrying implements store.Inbox.
func (i Inbox) CountRetrying(ctx context.Context, e store.Executor, source string) (count int64, oldest time.Duration, err error) {
	where := isPending.within(store.Scope{Source: source, Failed: true})
	query := "SELECT COUNT(*), CAST(MIN(received_at) AS CHAR), CAST(" + i.Now + " AS CHAR) FROM " + i.Name + i.DueHint + " WHERE " + where.SQL
	var receivedAt, now time.Time
	err = i.readBounded(ctx, e, scanInto(&count, (*optionalTime)(&receivedAt), (*Time)(&now)), query, where.args...)
	return count, store.Age(receivedAt, now), i.WrapError("count failing messages", err)
}

// scanInto returns a scan function for a query of one row.
func scanInto(dest ...any) func(*sql.Rows) error {
	return func(rows *sql.Rows) error { return rows.Scan(dest...) }
}

// CountDeadLetters implements store.Inbox.
func (i Inbox) CountDeadLetters(ctx context.Context, e store.Executor, scopes []store.Scope, limit int64) ([]int64, error) {
	counts := make([]int64, len(scopes))
	var (
		columns    []string
		args, dest []any
	)
	for n, scope := range scopes {
		where := isDead.within(scope)
		columns = append(columns, "(SELECT COUNT(*) FROM (SELECT 1 FROM "+i.Name+i.indexHint(scope)+" WHERE "+where.SQL+" LIMIT ?) AS letters)")
		args = append(args, where.ArgsWith(limit)...)
		dest = append(dest, &counts[n])
	}
	if err := i.readBounded(ctx, e, scanInto(dest...), "SELECT "+strings.Join(columns, ", "), args...); err != nil {
		return nil, i.WrapError("count dead letters", err)
	}
	return counts, nil
}

// indexHint selects the index that has the failed messages of a scope in order.
func (i Inbox) indexHint(scope store.Scope) string {
	switch {
	case scope.EventID != "":
		return ForcePrimaryKey
	case scope.Source != "":
		return i.DeadOfSourceHint
	}
	return i.DeadHint
}

// DeadLetters implements store.Inbox.
func (i Inbox) DeadLetters(
	ctx context.Context, e store.Executor, scope store.Scope, order store.Order, after store.Position, limit int,
) ([]store.MessageSummary, error) {
	columns := []string{"failed_at", "source", "event_id", "body_hash"}
	values := []any{formatTime(after.FailedAt), after.Source, after.EventID, after.BodyHash[:]}
	// The index of one source has that column first. MariaDB would sort the rows if it were part of the order.
	columnsInSource := []string{"failed_at", "event_id", "body_hash"}
	sortedBy := columns
	if scope.Source != "" {
		sortedBy = columnsInSource
	}
	where := isDead.within(scope)
	switch {
	case after.FailedAt.IsZero():
	case after.Source == scope.Source:
		where = where.and(i.Compare(columnsInSource, order.Follows(), slices.Delete(values, 1, 2)))
	default:
		where = where.and(i.Compare(columns, order.Follows(), values))
	}
	orderBy := strings.Join(sortedBy, " "+string(order)+", ") + " " + string(order)
	hint := i.indexHint(scope)
	if scope.OrderingKey != "" { // MySQL chooses between the two: it sorts a short sequence, and filters for a long one.
		hint += i.OrderHint
	}
	query := i.selectSummaries(hint) + " WHERE " + where.SQL + " ORDER BY " + orderBy + limitTo(limit)
	letters, err := summaries(ctx, e, i.readBounded, query, where.args)
	return letters, i.WrapError("list dead letters", err)
}

// PendingAfter implements store.Inbox. The order is that of MySQL's index, in which a NULL failed_at comes first.
func (i Inbox) PendingAfter(ctx context.Context, e store.Executor, scope store.Scope, after store.Position, limit int) ([]store.MessageSummary, error) {
	columns := []string{"run_at", "failed_at", "event_id", "body_hash"}
	runAt := formatTime(after.RunAt)
	where := isPending.within(scope)
	switch {
	case after.RunAt.IsZero():
	case after.FailedAt.IsZero():
		hasLaterID := i.Compare([]string{"event_id", "body_hash"}, ">", []any{after.EventID, after.BodyHash[:]})
		where = where.and(holds("run_at >=", runAt)).and(holds("run_at >", runAt).or(Condition{SQL: "failed_at IS NOT NULL"}).or(hasLaterID))
	default:
		where = where.and(i.Compare(columns, ">", []any{runAt, formatTime(after.FailedAt), after.EventID, after.BodyHash[:]}))
	}
	if scope.NotDue {
		where = where.and(i.isNotDue())
	}
	query := i.selectSummaries(i.indexHint(scope)) + " WHERE " + where.SQL + " ORDER BY " + strings.Join(columns, ", ") + limitTo(limit)
	pending, err := summaries(ctx, e, i.read, query, where.args)
	return pending, i.WrapError("list pending messages", err)
}

// Pending implements store.Inbox.
func (i Inbox) Pending(ctx context.Context, e store.Executor, scope store.Scope, limit int) ([]store.MessageSummary, error) {
	where := isPending.within(scope)
	query := i.selectSummaries(i.indexHint(scope)) + " WHERE " + where.SQL + " ORDER BY run_at" + limitTo(limit)
	pending, err := summaries(ctx, e, i.readBounded, query, where.args)
	return pending, i.WrapError("list pending messages", err)
}

// HasPositions implements store.Inbox.
func (i Inbox) HasPositions(ctx context.Context, e store.Executor, orderingKey string) (bool, error) {
	query := "SELECT TRUE FROM " + i.Name + i.OrderHint + " WHERE ordering_key = ? AND ordering_position IS NOT NULL LIMIT 1"
	var found bool
	err := i.readBounded(ctx, e, scanInto(&found), query, orderingKey)
	return found, i.WrapError("look for an ordering key", err)
}

// PendingInOrder implements store.Inbox. The plus sign keeps SQLite from using the index on run_at.
func (i Inbox) PendingInOrder(
	ctx context.Context, e store.Executor, scope store.Scope, after store.MessageID, position int64, limit int,
) ([]store.MessageSummary, error) {
	columns := []string{"source", "ordering_position", "event_id", "body_hash"}
	values := []any{after.Source, position, after.EventID, after.BodyHash[:]}
	if scope.Source != "" { // As in DeadLetters.
		columns = columns[1:]
		values = values[1:]
	}
	where := Condition{SQL: "ordering_position IS NOT NULL AND +" + isPending.SQL}.within(scope)
	if position != 0 {
		where = i.Compare(columns, ">", values).and(where)
	}
	query := i.selectSummaries(i.OrderHint) + " WHERE " + where.SQL + " ORDER BY " + strings.Join(columns, ", ") + limitTo(limit)
	pending, err := summaries(ctx, e, i.readBounded, query, where.args)
	return pending, i.WrapError("list the messages of an ordering key", err)
}

// PendingWithoutPosition implements store.Inbox.
func (i Inbox) PendingWithoutPosition(ctx context.Context, e store.Executor, scope store.Scope) ([]store.MessageSummary, error) {
	where := isPending.within(scope)
	if !scope.Failed { // SQLite must read every row, which takes much longer in the order of the index on run_at.
		where.SQL = "+" + where.SQL
	}
	query := i.selectSummaries(i.OrderHint) + " WHERE " + where.SQL + " AND ordering_position IS NULL"
	pending, err := summaries(ctx, e, i.read, query, where.args)
	return pending, i.WrapError("list the messages of an ordering key", err)
}

// Find implements store.Inbox. "!" is the character after the space, and an ID contains none below that.
func (i Inbox) Find(ctx context.Context, e store.Executor, key store.Key, limit int) ([]store.MessageSummary, error) {
	where := holds("event_id >=", key.EventID).and(holds("event_id <", key.EventID+"!")).and(unindexedSourceIs(key.Source))
	query := i.selectSummaries(ForcePrimaryKey) + " WHERE " + where.SQL + " ORDER BY event_id, source, body_hash" + limitTo(limit)
	found, err := summaries(ctx, e, i.readBounded, query, where.args)
	return found, i.WrapError("find the messages of an event", err)
}

func limitTo(limit int) string { return " LIMIT " + strconv.Itoa(limit) }

// selectSummaries returns the beginning of a query for [summaries], up to its WHERE clause.
func (i Inbox) selectSummaries(indexHint string) string {
	return "SELECT event_id, source, body_hash, attempts, pauses, running, NOT " + i.isSafeToRun().SQL + ", last_error, " +
		"CAST(" + i.EndOfTick + " AS CHAR), " +
		"CAST(received_at AS CHAR), CAST(run_at AS CHAR), CAST(failed_at AS CHAR), CAST(safe_until AS CHAR), " +
		"ordering_key, COALESCE(ordering_position, 0), " + isHeld + " FROM " + i.Name + indexHint
}

// readFunc is Inbox.read or Inbox.readBounded.
type readFunc func(ctx context.Context, e store.Executor, scan func(*sql.Rows) error, query string, args ...any) error

func summaries(ctx context.Context, e store.Executor, read readFunc, query string, args []any) ([]store.MessageSummary, error) {
	var found []store.MessageSummary
	scan := func(rows *sql.Rows) error {
		var (
			m                 store.MessageSummary
			hash, orderingKey []byte
		)
		err := rows.Scan(&m.EventID, &m.Source, &hash, &m.Attempts, &m.Pauses, &m.Running, &m.Expired, &m.LastError, (*Time)(&m.ReadAt),
			(*Time)(&m.ReceivedAt), (*optionalTime)(&m.RunAt), (*optionalTime)(&m.FailedAt), (*optionalTime)(&m.SafeUntil),
			&orderingKey, &m.OrderingPosition, &m.Held)
		m.OrderingKey = string(orderingKey)
		copy(m.BodyHash[:], hash)
		found = append(found, m)
		return err
	}
	if err := read(ctx, e, scan, query, args...); err != nil {
		return nil, err
	}
	return found, nil
}

// readBounded is read with time limits.
func (i Inbox) readBounded(ctx context.Context, e store.Executor, scan func(*sql.Rows) error, query string, args ...any) error {
	ctx, cancel := WithBoundedTimeout(ctx)
	defer cancel()
	return i.read(ctx, e, scan, i.Bounded(query), args...)
}

const (
	cancelReason = "'" + store.CancelReason + "'"
	cancelPrefix = "'" + store.CancelPrefix + "'"
)

// Retry implements store.Inbox. It assigns last_error last, because on MySQL an assignment sees those before it.
func (i Inbox) Retry(ctx context.Context, e store.Executor, batch store.Batch, delay time.Duration) (int64, error) {
	isForced := holds("safe_until <=", formatTime(batch.ExpiredBy))
	isWaiting := i.isNotDue().and(Condition{SQL: "attempts + pauses > 0"}).and(i.mayTake(batch))
	where := isIn(batch).and(isDead.or(isWaiting)).and(i.isSafeToRun().or(isForced))
	query := "UPDATE " + i.Name + ForcePrimaryKey + " SET run_at = " + i.FromNow + `, running = FALSE, attempts = 0, pauses = 0,
  safe_until = CASE WHEN ` + i.isSafeToRun().SQL + ` THEN safe_until END,
  failed_at = CASE WHEN last_error = ` + cancelReason + ` THEN NULL ELSE failed_at END,
  last_error = CASE WHEN last_error = ` + cancelReason + ` THEN '' ELSE REPLACE(last_error, ` + cancelPrefix + `, '') END
WHERE ` + where.SQL
	count, err := i.writeBatch(ctx, e, query, append([]any{delay.Microseconds()}, where.args...))
	return count, i.WrapError("retry messages", err)
}

// AllowRetry implements store.Inbox.
func (i Inbox) AllowRetry(ctx context.Context, e store.Executor, batch store.Batch) (int64, error) {
	where := isIn(batch).and(Condition{SQL: "attempts + pauses = 0"})
	count, err := i.writeBatch(ctx, e, "UPDATE "+i.Name+ForcePrimaryKey+" SET pauses = 1 WHERE "+where.SQL, where.args)
	return count, i.WrapError("retry messages", err)
}

// Cancel implements store.Inbox.
func (i Inbox) Cancel(ctx context.Context, e store.Executor, batch store.Batch) (int64, error) {
	where := isIn(batch).and(Condition{SQL: "+run_at IS NOT NULL"}).and(i.mayTake(batch))
	query := "UPDATE " + i.Name + ForcePrimaryKey + " SET run_at = NULL, running = FALSE, failed_at = " + i.Now + `,
  safe_until = COALESCE(safe_until, received_at),
  last_error = CASE WHEN last_error = '' THEN ` + cancelReason + ` ELSE ` + i.Concat(cancelPrefix, "last_error") + ` END
WHERE ` + where.SQL
	count, err := i.writeBatch(ctx, e, query, where.args)
	return count, i.WrapError("cancel messages", err)
}

// mayTake returns the condition that a pending message has no reservation, other than one that the batch ends.
func (i Inbox) mayTake(batch store.Batch) Condition {
	return Condition{SQL: "NOT (running AND " + i.isNotDue().SQL + ")"}.or(holds("run_at <=", timeOrNull(batch.ReservedUntil)))
}

// Discard implements store.Inbox. The plus sign keeps SQLite from reading an index of all dead letters.
func (i Inbox) Discard(ctx context.Context, e store.Executor, batch store.Batch) (int64, error) {
	where := isIn(batch).and(Condition{SQL: "+run_at IS NULL"})
	count, err := i.writeBatch(ctx, e, i.DeleteByKey+" WHERE "+where.SQL, where.args)
	return count, i.WrapError("discard dead letters", err)
}

// writeBatch is Write for a statement that changes several rows. It may deadlock with that of another operator, or
// conflict with one on another node, and is then repeated.
func (i Inbox) writeBatch(ctx context.Context, e store.Executor, query string, args []any) (changed int64, err error) {
	for range store.BatchAttempts {
		changed, err = i.Write(ctx, e, query, args...)
		if !i.IsConflict(err) {
			break
		}
	}
	return changed, err
}

// isIn returns the condition that a message is in a batch.
func isIn(batch store.Batch) Condition {
	const isMessage = "event_id = ? AND source = ? AND body_hash = ?"
	listed := Condition{SQL: "(" + isMessage + strings.Repeat(" OR "+isMessage, len(batch.Messages)-1) + ")"}
	for _, id := range batch.Messages {
		listed.args = append(listed.args, messageArgs(id)...)
	}
	return listed.and(Condition{SQL: "failed_at IS NULL"}.or(holds("failed_at <=", timeOrNull(batch.FailedBy))))
}

// within adds the conditions of a scope.
func (c Condition) within(scope store.Scope) Condition {
	switch {
	case scope.EventID != "": // SQLite would prefer the index of a source to the primary key.
		c = c.and(holds("event_id =", scope.EventID)).and(unindexedSourceIs(scope.Source))
	case scope.Source != "":
		c = c.and(holds("source =", scope.Source))
	}
	if scope.Failed {
		c = c.and(Condition{SQL: "failed_at IS NOT NULL"})
	}
	if scope.HasError {
		c = c.and(Condition{SQL: "LENGTH(last_error) > 0"})
	}
	if scope.OrderingKey != "" {
		c = c.and(holds("ordering_key =", scope.OrderingKey))
	}
	if !scope.Since.IsZero() {
		c = c.and(holds("failed_at >=", formatTime(scope.Since)))
	}
	if !scope.Until.IsZero() {
		c = c.and(holds("failed_at <", formatTime(scope.Until)))
	}
	return c
}

// CompareRowValues implements Inbox.Compare in standard SQL.
func CompareRowValues(columns []string, operator string, values []any) Condition {
	placeholders := "?" + strings.Repeat(", ?", len(values)-1)
	return Condition{SQL: "(" + strings.Join(columns, ", ") + ") " + operator + " (" + placeholders + ")", args: values}
}

// CompareEachColumn implements Inbox.Compare for a server that uses no index to compare row values.
func CompareEachColumn(columns []string, operator string, values []any) Condition {
	differs := holds(columns[0]+" "+operator, values[0])
	if len(columns) == 1 {
		return differs
	}
	return differs.or(holds(columns[0]+" =", values[0]).and(CompareEachColumn(columns[1:], operator, values[1:])))
}

// optionalTime is a Time that NULL leaves unchanged.
type optionalTime time.Time

// Scan implements sql.Scanner.
func (t *optionalTime) Scan(column any) error {
	if column == nil {
		return nil
	}
	return (*Time)(t).Scan(column)
}
