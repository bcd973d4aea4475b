package postgres

import (
	"context"
	"database/sql"
	"encoding/hex"
	"fmt"
	"strconv"
	"strings"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// The conditions on a message's state.
const (
	isDead      = "run_at IS NULL"
	isPending   = "run_at IS NOT NULL"
	isNotDue    = "run_at > statement_timestamp()"
	isSafeToRun = "(safe_until IS NULL OR safe_until >= statement_timestamp())"
)

const primaryKey = "event_id, source, body_hash"

// Probe implements store.Inbox.
func (i inbox) Probe(ctx context.Context, e store.Executor) error {
	if err := i.checkVisible(ctx, e); err != nil {
		return err
	}
	_, err := i.summaries(ctx, e, "read the table", "false", "event_id", 1)
	return err
}

// checkVisible returns an error if the table is missing, or row-level security hides all of its rows.
func (i inbox) checkVisible(ctx context.Context, e store.Executor) error {
	table, err := visibilityOf(ctx, e.Conn, i.table)
	switch {
	case err != nil:
		return i.wrapError("look for the table", err)
	case !table.exists:
		return &store.InboxSchemaError{Table: i.table, Cause: store.ErrNoInbox}
	case table.looksEmpty:
		return store.Mark(&store.HiddenRowsError{Rows: "messages", Fix: `run "idempotency doctor" for the fix`}, store.ErrSchema)
	}
	return nil
}

// Backlog implements store.Inbox.
func (i inbox) Backlog(ctx context.Context, e store.Executor) ([]store.SourceBacklog, error) {
	backlog, err := runBounded(ctx, i, e, func(q store.Querier) ([]store.SourceBacklog, error) {
		sources, err := i.sources(ctx, q)
		if err != nil {
			return nil, err
		}
		stopAt, err := i.countLimiter(ctx, q)
		if err != nil {
			return nil, err
		}
		return store.CountBacklog(sources, func(source string, limit int64) (store.SourceBacklog, error) {
			return i.countSource(ctx, q, source, stopAt, limit)
		})
	})
	return backlog, i.wrapError("count messages", err)
}

// Sources implements store.InboxAdmin.
func (i inbox) Sources(ctx context.Context, e store.Executor) ([]string, error) {
	sources, err := runBounded(ctx, i, e, func(q store.Querier) ([]string, error) { return i.sources(ctx, q) })
	return sources, i.wrapError("list the sources", err)
}

// sources returns the sources that have messages. It skips through the two partial indexes that begin with the source.
func (i inbox) sources(ctx context.Context, q store.Querier) ([]string, error) {
	var sources []string
	for previous := ""; ; {
		var p params
		var parts []string
		for _, state := range []string{isPending, isDead} {
			parts = append(parts, `SELECT source FROM `+i.name+` WHERE `+state+` AND source > `+p.text(previous)+` ORDER BY source LIMIT 1`)
		}
		query := `SELECT ` + encodedText("source") + ` FROM (` + unionAll(parts) + `) AS found ORDER BY source LIMIT 1`
		next, err := collectRows(ctx, q, scanEncodedText, query, p.args...)
		if err != nil || len(next) == 0 {
			return sources, err
		}
		previous = next[0]
		sources = append(sources, previous)
	}
}

// limiter returns the clauses that end a subquery whose rows need to be counted only up to a limit.
type limiter func(orderBy string, limit int64) string

// countLimiter returns the table's limiter. A distributed table gets no LIMIT, which would make the shards send their rows to
// the coordinator instead of counting them.
func (i inbox) countLimiter(ctx context.Context, q store.Querier) (limiter, error) {
	distributed, err := IsDistributed(ctx, q, i.table)
	if err != nil {
		return nil, err
	}
	return func(orderBy string, limit int64) string {
		if distributed {
			return ""
		}
		return ` ORDER BY ` + orderBy + ` LIMIT ` + strconv.FormatInt(limit, 10)
	}, nil
}

// countSource counts the pending messages and the dead letters of a source.
func (i inbox) countSource(ctx context.Context, q store.Querier, source string, stopAt limiter, limit int64) (store.SourceBacklog, error) {
	var p params
	ofSource := ` FROM ` + i.name + ` WHERE source = ` + p.text(source)
	query := `SELECT pending, retrying, dead, ` + encodedTime("retrying_since") + `,
` + encodedTime("received_at") + `, ` + encodedTime("run_at") + `, ` + encodedTime("failed_at") + `, ` + encodedTime("statement_timestamp()") + `
FROM (SELECT count(*) AS pending, count(failed_at) AS retrying, min(received_at) AS received_at, min(run_at) AS run_at,
  min(received_at) FILTER (WHERE failed_at IS NOT NULL) AS retrying_since FROM (
  SELECT run_at, received_at, failed_at` + ofSource + ` AND ` + isPending + stopAt("run_at", limit) + `
) AS messages) AS p, (SELECT count(*) AS dead, min(failed_at) AS failed_at FROM (
  SELECT failed_at` + ofSource + ` AND ` + isDead + stopAt("failed_at", limit) + `
) AS letters) AS d`

	backlog := store.SourceBacklog{Source: source}
	var retryingSince, receivedAt, runAt, failedAt, now time.Time
	scan := func(rows *sql.Rows) error {
		return rows.Scan(&backlog.Pending, &backlog.Retrying, &backlog.Dead, (*optionalTime)(&retryingSince),
			(*optionalTime)(&receivedAt), (*optionalTime)(&runAt), (*optionalTime)(&failedAt), (*hexTime)(&now))
	}
	err := forEachRow(ctx, q, scan, query, p.args...)
	backlog.OldestPending = store.Age(receivedAt, now)
	backlog.OldestRetrying = store.Age(retryingSince, now)
	backlog.Overdue = store.Age(runAt, now)
	backlog.OldestDead = store.Age(failedAt, now)
	return backlog, err
}

// CountRetrying implements store.Inbox.
func (i inbox) CountRetrying(ctx context.Context, e store.Executor, source string) (count int64, oldest time.Duration, err error) {
	var p params
	query := `SELECT retrying, ` + encodedTime("received_at") + `, ` + encodedTime("statement_timestamp()") + `
FROM (SELECT count(*) AS retrying, min(received_at) AS received_at FROM ` + i.name + `
  WHERE ` + isPending + p.within(store.Scope{Source: source, Failed: true}) + `) AS counted`
	var receivedAt, now time.Time
	err = i.readBounded(ctx, e, scanInto(&count, (*optionalTime)(&receivedAt), (*hexTime)(&now)), query, p.args...)
	return count, store.Age(receivedAt, now), i.wrapError("count failing messages", err)
}

// CountDeadLetters implements store.Inbox.
func (i inbox) CountDeadLetters(ctx context.Context, e store.Executor, scopes []store.Scope, limit int64) ([]int64, error) {
	scan := func(rows *sql.Rows) (count int64, err error) {
		err = rows.Scan(&count)
		return min(count, limit), err
	}
	counts, err := runBounded(ctx, i, e, func(q store.Querier) ([]int64, error) {
		stopAt, err := i.countLimiter(ctx, q)
		if err != nil {
			return nil, err
		}
		var p params
		parts := make([]string, len(scopes))
		for n, scope := range scopes {
			letters := `SELECT 1 FROM ` + i.name + ` WHERE ` + isDead + p.within(scope) + stopAt("failed_at", limit)
			parts[n] = `SELECT ` + strconv.Itoa(n) + ` AS n, count(*) FROM (` + letters + `) AS letters`
		}
		return collectRows(ctx, q, scan, `SELECT count FROM (`+unionAll(parts)+`) AS counted ORDER BY n`, p.args...)
	})
	return counts, i.wrapError("count dead letters", err)
}

// DeadLetters implements store.Inbox.
func (i inbox) DeadLetters(
	ctx context.Context, e store.Executor, scope store.Scope, order store.Order, after store.Position, limit int,
) ([]store.MessageSummary, error) {
	var p params
	where := isDead + p.within(scope)
	switch {
	case after.FailedAt.IsZero():
	case after.Source == scope.Source: // The index of one source has that column first.
		where += ` AND (failed_at, event_id, body_hash) ` + order.Follows() +
			` (` + p.time(after.FailedAt) + `, ` + p.text(after.EventID) + `, ` + p.bytes(after.BodyHash[:]) + `)`
	default:
		where += ` AND (failed_at, source, event_id, body_hash) ` + order.Follows() +
			` (` + p.time(after.FailedAt) + `, ` + p.text(after.Source) + `, ` + p.text(after.EventID) + `, ` + p.bytes(after.BodyHash[:]) + `)`
	}
	orderBy := fmt.Sprintf("failed_at %[1]s, source %[1]s, event_id %[1]s, body_hash %[1]s", order)
	if scope.OrderingKey != "" { // The planner expects a key to have few rows, and would sort them for each page.
		letters, err := i.summariesWith(ctx, e, setLimitsAndAvoidSorting, summariesQuery(i.firstRows(where, orderBy, limit), orderBy), p.args...)
		return letters, i.wrapError("list dead letters", err)
	}
	return i.summaries(ctx, e, "list dead letters", where, orderBy, limit, p.args...)
}

// PendingAfter implements store.Inbox.
func (i inbox) PendingAfter(ctx context.Context, e store.Executor, scope store.Scope, after store.Position, limit int) ([]store.MessageSummary, error) {
	const order = "run_at, event_id, body_hash"
	var p params
	where := isPending + p.within(scope)
	if scope.NotDue {
		where += ` AND ` + isNotDue
	}
	if !after.RunAt.IsZero() {
		runAt := p.time(after.RunAt)
		where += ` AND run_at >= ` + runAt + ` AND (` + order + `) > (` + runAt + `, ` + p.text(after.EventID) + `, ` + p.bytes(after.BodyHash[:]) + `)`
	}
	if scope.EventID != "" { // The primary key finds these few rows, so they must be sorted.
		return i.summaries(ctx, e, "list pending messages", where, order, limit, p.args...)
	}
	pending, err := i.summariesWith(ctx, e, avoidSorting, summariesQuery(i.firstRows(where, order, limit), order), p.args...)
	return pending, i.wrapError("list pending messages", err)
}

// Pending implements store.Inbox. The index has the messages of each source in order, so it merges the first ones of each.
func (i inbox) Pending(ctx context.Context, e store.Executor, scope store.Scope, limit int) ([]store.MessageSummary, error) {
	pending, err := runBounded(ctx, i, e, func(q store.Querier) (_ []store.MessageSummary, err error) {
		sources := []string{scope.Source}
		if scope.Source == "" {
			sources, err = i.sources(ctx, q)
		}
		if err != nil || len(sources) == 0 {
			return nil, err
		}
		var p params
		parts := make([]string, len(sources))
		for n, source := range sources {
			ofSource := scope
			ofSource.Source = source
			parts[n] = i.firstRows(isPending+p.within(ofSource), "run_at", limit)
		}
		merged := `SELECT ` + messageSummaryColumns + ` FROM (` + unionAll(parts) + `) AS pending ORDER BY run_at LIMIT ` + strconv.Itoa(limit)
		return collectRows(ctx, q, scanMessageSummary, summariesQuery(merged, "run_at"), p.args...)
	})
	return pending, i.wrapError("list pending messages", err)
}

// HasPositions implements store.Inbox.
func (i inbox) HasPositions(ctx context.Context, e store.Executor, orderingKey string) (bool, error) {
	var p params
	query := `SELECT true FROM ` + i.name + ` WHERE ordering_key = ` + p.text(orderingKey) + ` AND ordering_position IS NOT NULL LIMIT 1`
	var found bool
	err := i.readBounded(ctx, e, scanInto(&found), query, p.args...)
	return found, i.wrapError("look for an ordering key", err)
}

// PendingInOrder implements store.Inbox.
func (i inbox) PendingInOrder(
	ctx context.Context, e store.Executor, scope store.Scope, after store.MessageID, position int64, limit int,
) ([]store.MessageSummary, error) {
	const orderInSource = "ordering_position, event_id, body_hash"
	const order = "source, " + orderInSource
	var p params
	where := `ordering_position IS NOT NULL AND ` + isPendingUnindexed + p.within(scope)
	if position != 0 {
		columns := orderInSource
		values := p.add(position, "bigint") + `, ` + p.text(after.EventID) + `, ` + p.bytes(after.BodyHash[:])
		if scope.Source == "" {
			columns = order
			values = p.text(after.Source) + `, ` + values
		}
		where += ` AND (` + columns + `) > (` + values + `)`
	}
	pending, err := i.summariesWith(ctx, e, setLimitsAndAvoidSorting, summariesQuery(i.firstRows(where, order, limit), order), p.args...)
	return pending, i.wrapError("list the messages of an ordering key", err)
}

// PendingWithoutPosition implements store.Inbox.
func (i inbox) PendingWithoutPosition(ctx context.Context, e store.Executor, scope store.Scope) ([]store.MessageSummary, error) {
	var p params
	rows := `SELECT ` + messageSummaryColumns + ` FROM ` + i.name + ` WHERE ordering_position IS NULL AND ` + isPending + p.within(scope)
	settings := avoidParallelScans
	if scope.Failed { // The index on run_at can apply this, and is much smaller than the table.
		settings = setInboxLimits
	}
	pending, err := i.summariesWith(ctx, e, settings, summariesQuery(rows, "received_at"), p.args...)
	return pending, i.wrapError("list the messages of an ordering key", err)
}

// Find implements store.Inbox. "!" is the character after the space, and an ID contains none below that.
func (i inbox) Find(ctx context.Context, e store.Executor, key store.Key, limit int) ([]store.MessageSummary, error) {
	var p params
	where := `event_id >= ` + p.text(key.EventID) + ` AND event_id < ` + p.text(key.EventID+"!") + p.within(store.Scope{Source: key.Source})
	return i.summaries(ctx, e, "find the messages of an event", where, primaryKey, limit, p.args...)
}

func (i inbox) summaries(ctx context.Context, e store.Executor, operation, where, orderBy string, limit int, args ...any) ([]store.MessageSummary, error) {
	summaries, err := i.summariesWith(ctx, e, setInboxLimits, summariesQuery(i.firstRows(where, orderBy, limit), orderBy), args...)
	return summaries, i.wrapError(operation, err)
}

// summariesWith runs a summariesQuery after the statement settings.
func (i inbox) summariesWith(ctx context.Context, e store.Executor, settings, query string, args ...any) ([]store.MessageSummary, error) {
	return runWith(ctx, i, e, settings, func(q store.Querier) ([]store.MessageSummary, error) {
		return collectRows(ctx, q, scanMessageSummary, query, args...)
	})
}

// messageSummaryColumns are the columns that summariesQuery reads from its subquery.
const messageSummaryColumns = "event_id, source, body_hash, attempts, pauses, running, safe_until, last_error, received_at, run_at, failed_at, " +
	"ordering_key, ordering_position, held_until"

// firstRows returns a subquery for summariesQuery.
func (i inbox) firstRows(where, orderBy string, limit int) string {
	return `SELECT ` + messageSummaryColumns + ` FROM ` + i.name + `
  WHERE ` + where + ` ORDER BY ` + orderBy + ` LIMIT ` + strconv.Itoa(limit)
}

// summariesQuery takes a subquery, so that it encodes only the rows that it returns.
func summariesQuery(subquery, orderBy string) string {
	return `SELECT ` + encodedText("event_id") + `, ` + encodedText("source") + `, ` + encodedBytes("body_hash") + `, attempts, pauses, running,
NOT ` + isSafeToRun + `, ` + encodedText("last_error") + `, ` + encodedTime("statement_timestamp()") + `,
` + encodedTime("received_at") + `, ` + encodedTime("run_at") + `, ` + encodedTime("failed_at") + `, ` + encodedTime("safe_until") + `,
` + encodedText("ordering_key") + `, coalesce(ordering_position, 0), ` + isHeld + `
FROM (` + subquery + `) AS found ORDER BY ` + orderBy
}

func scanMessageSummary(rows *sql.Rows) (store.MessageSummary, error) {
	var (
		m                                             store.MessageSummary
		eventID, source, hash, lastError, orderingKey base64Bytes
	)
	err := rows.Scan(&eventID, &source, &hash, &m.Attempts, &m.Pauses, &m.Running, &m.Expired, &lastError, (*hexTime)(&m.ReadAt),
		(*hexTime)(&m.ReceivedAt), (*optionalTime)(&m.RunAt), (*optionalTime)(&m.FailedAt), (*optionalTime)(&m.SafeUntil),
		&orderingKey, &m.OrderingPosition, &m.Held)
	m.OrderingKey = string(orderingKey)
	m.Key = store.Key{Source: string(source), EventID: string(eventID)}
	copy(m.BodyHash[:], hash)
	m.LastError = string(lastError)
	return m, err
}

// Retry implements store.Inbox. nullif clears a safe_until that is at most batch.ExpiredBy, and no other. In an assignment,
// Citus rejects a CASE that reads the clock or parses a time.
func (i inbox) Retry(ctx context.Context, e store.Executor, batch store.Batch, delay time.Duration) (int64, error) {
	var p params
	expiredBy := p.time(batch.ExpiredBy)
	isOnlyCancelled := `last_error = ` + p.text(store.CancelReason)
	query := `UPDATE ` + i.name + ` SET run_at = ` + p.fromNow(delay) + `, running = false, attempts = 0, pauses = 0,
  safe_until = nullif(greatest(safe_until, ` + expiredBy + `), ` + expiredBy + `),
  failed_at = CASE WHEN ` + isOnlyCancelled + ` THEN NULL ELSE failed_at END,
  last_error = CASE WHEN ` + isOnlyCancelled + ` THEN '' ELSE replace(last_error, ` + p.text(store.CancelPrefix) + `, '') END
WHERE ` + p.isIn(batch) + ` AND (` + isDeadUnindexed + ` OR ` + isNotDue + ` AND attempts + pauses > 0 AND ` + p.mayTake(batch) + `)
AND (` + isSafeToRun + ` OR safe_until <= ` + expiredBy + `)`
	count, err := i.keys.writeBatch(ctx, e.Conn, query, p.args...)
	return count, i.wrapError("retry messages", err)
}

// AllowRetry implements store.Inbox.
func (i inbox) AllowRetry(ctx context.Context, e store.Executor, batch store.Batch) (int64, error) {
	var p params
	query := `UPDATE ` + i.name + ` SET pauses = 1 WHERE ` + p.isIn(batch) + ` AND attempts + pauses = 0`
	count, err := i.keys.writeBatch(ctx, e.Conn, query, p.args...)
	return count, i.wrapError("retry messages", err)
}

// Cancel implements store.Inbox.
func (i inbox) Cancel(ctx context.Context, e store.Executor, batch store.Batch) (int64, error) {
	var p params
	query := `UPDATE ` + i.name + ` SET run_at = NULL, running = false, failed_at = statement_timestamp(),
  safe_until = coalesce(safe_until, received_at),
  last_error = CASE WHEN last_error = '' THEN ` + p.text(store.CancelReason) + ` ELSE ` + p.text(store.CancelPrefix) + ` || last_error END
WHERE ` + p.isIn(batch) + ` AND ` + isPendingUnindexed + ` AND ` + p.mayTake(batch)
	count, err := i.keys.writeBatch(ctx, e.Conn, query, p.args...)
	return count, i.wrapError("cancel messages", err)
}

// mayTake returns the condition that a pending message has no reservation, other than one that the batch ends.
func (p *params) mayTake(batch store.Batch) string {
	return `(NOT (running AND ` + isNotDue + `) OR run_at <= ` + p.time(batch.ReservedUntil) + `)`
}

// Discard implements store.Inbox.
func (i inbox) Discard(ctx context.Context, e store.Executor, batch store.Batch) (int64, error) {
	var p params
	query := `DELETE FROM ` + i.name + ` WHERE ` + p.isIn(batch) + ` AND ` + isDeadUnindexed
	count, err := i.keys.writeBatch(ctx, e.Conn, query, p.args...)
	return count, i.wrapError("discard dead letters", err)
}

// isIn returns the condition that a message is in a batch. OFFSET 0 makes Citus send the list to the shards.
func (p *params) isIn(batch store.Batch) string {
	rows := make([][]string, len(batch.Messages))
	for n, id := range batch.Messages {
		rows[n] = []string{id.EventID, id.Source, hex.EncodeToString(id.BodyHash[:])}
	}
	given := `SELECT id ->> 0, id ->> 1, decode(id ->> 2, 'hex')
  FROM jsonb_array_elements(` + p.add(canonjson.ASCII(rows), "text::jsonb") + `) AS given (id) OFFSET 0`
	return isAmong(primaryKey, given) + `
AND (failed_at IS NULL OR failed_at <= ` + p.time(batch.FailedBy) + `)`
}

// within returns the conditions of a scope, each preceded by AND.
func (p *params) within(scope store.Scope) string {
	var conditions strings.Builder
	if scope.Source != "" {
		conditions.WriteString(" AND source = " + p.text(scope.Source))
	}
	if scope.EventID != "" {
		conditions.WriteString(" AND event_id = " + p.text(scope.EventID))
	}
	if scope.Failed {
		conditions.WriteString(" AND failed_at IS NOT NULL")
	}
	if scope.HasError {
		conditions.WriteString(" AND last_error <> ''")
	}
	if scope.OrderingKey != "" {
		conditions.WriteString(" AND ordering_key = " + p.text(scope.OrderingKey))
	}
	if !scope.Since.IsZero() {
		conditions.WriteString(" AND failed_at >= " + p.time(scope.Since))
	}
	if !scope.Until.IsZero() {
		conditions.WriteString(" AND failed_at < " + p.time(scope.Until))
	}
	return conditions.String()
}

// readBounded is runBounded for a single query.
func (i inbox) readBounded(ctx context.Context, e store.Executor, scan func(*sql.Rows) error, query string, args ...any) error {
	_, err := runBounded(ctx, i, e, func(q store.Querier) ([]struct{}, error) { return nil, forEachRow(ctx, q, scan, query, args...) })
	return err
}

// runBounded calls query in a read-only transaction with the limits of setInboxLimits.
func runBounded[T any](ctx context.Context, i inbox, e store.Executor, query func(store.Querier) ([]T, error)) ([]T, error) {
	return runWith(ctx, i, e, setInboxLimits, query)
}

// runWith calls query in a read-only transaction that begins with the statement settings.
func runWith[T any](ctx context.Context, i inbox, e store.Executor, settings string, query func(store.Querier) ([]T, error)) ([]T, error) {
	var values []T
	err := i.keys.RunInTx(ctx, e.Conn, store.ReadOnly, func(tx gorm.ConnPool) (err error) {
		if _, err := tx.ExecContext(ctx, settings); err != nil {
			return fmt.Errorf("configure the transaction: %w", err)
		}
		values, err = query(tx)
		return err
	})
	return values, err
}

// optionalTime is a hexTime that NULL leaves unchanged.
type optionalTime time.Time

// Scan implements sql.Scanner.
func (t *optionalTime) Scan(column any) error {
	if column == nil {
		return nil
	}
	return (*hexTime)(t).Scan(column)
}
