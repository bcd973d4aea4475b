package postgres

import (
	"context"
	"database/sql"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// inbox implements store.Inbox. Each method is one statement, which needs no transaction of its own.
//
// The statements also work on a table that Citus has distributed by event_id. That rules out SKIP LOCKED. Text is
// sent as bytes, which client_encoding cannot change.
type inbox struct {
	table store.Table

	// name is the table's quoted name.
	name string
}

// Inbox implements store.Store.
func (s *Store) Inbox() store.Inbox {
	table := s.table.Inbox()
	return inbox{table: table, name: table.Quoted()}
}

// AddMessageStatement returns the upsert of a message into a quoted table. Its arguments are the event ID, the source,
// the body's hash, the retention in microseconds, the header and the body.
//
// ON CONFLICT DO UPDATE would be shorter, but it locks a pending message too, and workers would wait for the caller's
// transaction. The INSERT uses SELECT instead of VALUES for the same reason as a claim: see claimInsert.from.
func AddMessageStatement(table string) string {
	const safeUntil = `statement_timestamp() + $4::bigint * interval '1 microsecond'`
	return `WITH retried AS (
  UPDATE ` + table + makeDue + `, safe_until = ` + safeUntil + `, header = $5::bytea
  WHERE ` + isMessage + ` AND run_at IS NULL RETURNING 1)
INSERT INTO ` + table + ` (event_id, source, body_hash, run_at, running, attempts, pauses, received_at, safe_until, last_error, header, body)
SELECT ` + textParam(1) + `, ` + textParam(2) + `, $3::bytea, statement_timestamp(), false, 0, 0, statement_timestamp(),
  ` + safeUntil + `, '', $5::bytea, $6::bytea
WHERE NOT EXISTS (SELECT 1 FROM retried)
ON CONFLICT (event_id, source, body_hash) DO NOTHING`
}

// Add implements store.Inbox.
func (i inbox) Add(ctx context.Context, e store.Executor, message store.NewMessage) error {
	return i.AddJoined(ctx, e, message)
}

// AddJoined implements store.Inbox.
func (i inbox) AddJoined(ctx context.Context, e store.Executor, message store.NewMessage) error {
	args := messageArgs(message.MessageID, message.Retention.Microseconds(), notNull(message.Header), notNull(message.Body))
	_, err := e.Exec(ctx, AddMessageStatement(i.name), args...)
	return i.wrapError("add the message", err)
}

// Due implements store.Inbox.
func (i inbox) Due(ctx context.Context, e store.Executor, sources []string, limit int) ([]store.DueMessage, error) {
	parts := make([]string, len(sources))
	args := make([]any, len(sources))
	for n, source := range sources {
		parts[n] = `SELECT event_id, source, body_hash, run_at, running, attempts, pauses, received_at, safe_until FROM ` + i.name + `
WHERE source = ` + textParam(n+1) + ` AND run_at <= statement_timestamp() ORDER BY run_at LIMIT ` + strconv.Itoa(limit)
		args[n] = []byte(source)
	}
	query := `SELECT ` + encodedText("event_id") + `, ` + encodedText("source") + `, ` + encodedBytes("body_hash") + `, running, attempts, pauses,
` + encodedTime("run_at") + `, ` + encodedTime("received_at") + `, ` + encodedTime("safe_until") + `, ` + encodedTime("statement_timestamp()") + `
FROM (` + unionAll(parts) + `) AS due`
	due, err := collectRows(ctx, e.Conn, scanDueMessage, query, args...)
	return due, i.wrapError("find due messages", err)
}

func scanDueMessage(rows *sql.Rows) (store.DueMessage, error) {
	var (
		m                     store.DueMessage
		eventID, source, hash base64Bytes
		safeUntil             *hexTime
	)
	err := rows.Scan(&eventID, &source, &hash, &m.Running, &m.Attempts, &m.Pauses,
		(*hexTime)(&m.RunAt), (*hexTime)(&m.ReceivedAt), &safeUntil, (*hexTime)(&m.ReadAt))
	m.Key = store.Key{Source: string(source), EventID: string(eventID)}
	copy(m.BodyHash[:], hash)
	if safeUntil != nil {
		m.SafeUntil = time.Time(*safeUntil)
	}
	return m, err
}

// Reserve implements store.Inbox.
func (i inbox) Reserve(ctx context.Context, e store.Executor, id store.MessageID, from, until time.Time) (bool, error) {
	query := `UPDATE ` + i.name + ` SET run_at = $5::text::timestamptz, running = true, attempts = attempts + 1
WHERE ` + isUnchangedMessage
	changed, err := e.Exec(ctx, query, messageArgs(id, timeOrNull(from), timeOrNull(until))...)
	if isConflict(err) { // Above READ COMMITTED, this is how the server reports that another worker was first.
		return false, nil
	}
	return changed > 0, i.wrapError("reserve a message", err)
}

// Read implements store.Inbox.
func (i inbox) Read(ctx context.Context, e store.Executor, id store.MessageID) (*store.Payload, error) {
	query := `SELECT ` + encodedBytes("header") + `, ` + plainOrEncoded("body") + ` FROM ` + i.name + ` WHERE ` + isMessage
	var payload *store.Payload
	scan := func(rows *sql.Rows) error {
		payload = &store.Payload{}
		return rows.Scan((*base64Bytes)(&payload.Header), &payload.Body, (*base64Bytes)(&payload.Body))
	}
	if err := e.Query(ctx, scan, query, messageArgs(id)...); err != nil {
		return nil, i.wrapError("read a message", err)
	}
	return payload, nil
}

// Reschedule implements store.Inbox.
func (i inbox) Reschedule(ctx context.Context, e store.Executor, id store.MessageID, from time.Time, next store.Schedule, lastError string) (bool, error) {
	query := `UPDATE ` + i.name + ` SET run_at = $5::text::timestamptz, running = false, attempts = $6::int, pauses = $7::int,
  safe_until = $8::text::timestamptz, last_error = ` + textParam(9) + `
WHERE ` + isUnchangedMessage
	args := messageArgs(id, timeOrNull(from), timeOrNull(next.RunAt), next.Attempts, next.Pauses, timeOrNull(next.SafeUntil), []byte(lastError))
	changed, err := e.Exec(ctx, query, args...)
	return changed > 0, i.wrapError("record a failed attempt", err)
}

// Complete implements store.Inbox.
func (i inbox) Complete(ctx context.Context, e store.Executor, id store.MessageID, receivedAt time.Time) error {
	query := `DELETE FROM ` + i.name + ` WHERE ` + isEvent + `
AND (body_hash = $3::bytea AND received_at = $4::text::timestamptz OR run_at IS NULL)`
	_, err := e.Exec(ctx, query, messageArgs(id, timeOrNull(receivedAt))...)
	switch {
	case Dialect{}.IsTxAborted(err):
		return fmt.Errorf("inbox: delete the message: %w: %w", store.ErrIgnoredFailure, err)
	case Dialect{}.IsTableInaccessible(err): // The worker has just used the table, so the handler has changed the session.
		return fmt.Errorf("inbox: delete the message: %w; the role needs the DELETE privilege; "+
			"if the handler changes the role or search_path, restore it before returning", err)
	}
	return i.wrapError("delete the message", err)
}

// Delete implements store.Inbox.
func (i inbox) Delete(ctx context.Context, e store.Executor, id store.MessageID) error {
	_, err := e.Exec(ctx, `DELETE FROM `+i.name+` WHERE `+isMessage, messageArgs(id)...)
	return i.wrapError("delete the message", err)
}

// DeadLetters implements store.Inbox.
func (i inbox) DeadLetters(ctx context.Context, e store.Executor, selection store.Selection, limit int) ([]store.DeadLetter, error) {
	condition, args := isSelected(selection)
	query := `SELECT ` + encodedText("event_id") + `, ` + encodedText("source") + `, attempts, ` + encodedText("last_error") + `,
` + encodedTime("received_at") + `, ` + encodedBytes("header") + `, ` + encodedBytes("body") + `
FROM (SELECT event_id, source, attempts, last_error, received_at, header, body FROM ` + i.name + `
  WHERE ` + condition + ` ORDER BY received_at LIMIT ` + strconv.Itoa(limit) + `) AS dead
ORDER BY received_at`
	letters, err := collectRows(ctx, e.Conn, scanDeadLetter, query, args...)
	return letters, i.wrapError("list dead letters", err)
}

func scanDeadLetter(rows *sql.Rows) (store.DeadLetter, error) {
	var (
		letter                     store.DeadLetter
		eventID, source, lastError base64Bytes
	)
	err := rows.Scan(&eventID, &source, &letter.Attempts, &lastError,
		(*hexTime)(&letter.ReceivedAt), (*base64Bytes)(&letter.Header), (*base64Bytes)(&letter.Body))
	letter.Key = store.Key{Source: string(source), EventID: string(eventID)}
	letter.LastError = string(lastError)
	return letter, err
}

// BatchEnd implements store.Inbox.
func (i inbox) BatchEnd(ctx context.Context, e store.Executor, selection store.Selection, size int) (time.Time, error) {
	condition, args := isSelected(selection)
	query := `SELECT ` + encodedTime("received_at") + ` FROM ` + i.name + ` WHERE ` + condition + `
ORDER BY received_at LIMIT 1 OFFSET ` + strconv.Itoa(size-1)
	var end time.Time
	err := e.Query(ctx, scanInto((*hexTime)(&end)), query, args...)
	return end, i.wrapError("find dead letters", err)
}

// isSafeToRun is the condition that a message is not past its SafeUntil.
const isSafeToRun = `(safe_until IS NULL OR safe_until >= statement_timestamp())`

// CountExpired implements store.Inbox.
func (i inbox) CountExpired(ctx context.Context, e store.Executor, selection store.Selection) (int64, error) {
	condition, args := isSelected(selection)
	var count int64
	err := e.Query(ctx, scanInto(&count), `SELECT count(*) FROM `+i.name+` WHERE `+condition+` AND NOT `+isSafeToRun, args...)
	return count, i.wrapError("count dead letters", err)
}

const makeDue = ` SET run_at = statement_timestamp(), attempts = 0, pauses = 0`

// Retry implements store.Inbox.
func (i inbox) Retry(ctx context.Context, e store.Executor, selection store.Selection) (int64, error) {
	condition, args := isSelected(selection)
	count, err := e.Exec(ctx, `UPDATE `+i.name+makeDue+` WHERE `+condition+` AND `+isSafeToRun, args...)
	return count, i.wrapError("retry dead letters", err)
}

// ForceRetry implements store.Inbox.
func (i inbox) ForceRetry(ctx context.Context, e store.Executor, selection store.Selection) (int64, error) {
	condition, args := isSelected(selection)
	count, err := e.Exec(ctx, `UPDATE `+i.name+makeDue+`, safe_until = NULL WHERE `+condition, args...)
	return count, i.wrapError("retry dead letters", err)
}

// Discard implements store.Inbox.
func (i inbox) Discard(ctx context.Context, e store.Executor, selection store.Selection) (int64, error) {
	condition, args := isSelected(selection)
	count, err := e.Exec(ctx, `DELETE FROM `+i.name+` WHERE `+condition, args...)
	return count, i.wrapError("discard dead letters", err)
}

// Backlog implements store.Inbox.
func (i inbox) Backlog(ctx context.Context, e store.Executor) ([]store.SourceBacklog, error) {
	query := `SELECT ` + encodedText("source") + `, pending, total - pending,
` + encodedTime("coalesce(oldest, statement_timestamp())") + `, ` + encodedTime("statement_timestamp()") + `
FROM (SELECT source, count(run_at) AS pending, count(*) AS total, min(received_at) FILTER (WHERE run_at IS NOT NULL) AS oldest
  FROM ` + i.name + ` GROUP BY source) AS counted`
	backlog, err := collectRows(ctx, e.Conn, scanBacklog, query)
	return backlog, i.wrapError("count messages", err)
}

func scanBacklog(rows *sql.Rows) (store.SourceBacklog, error) {
	var (
		backlog     store.SourceBacklog
		source      base64Bytes
		oldest, now time.Time
	)
	err := rows.Scan(&source, &backlog.Pending, &backlog.Dead, (*hexTime)(&oldest), (*hexTime)(&now))
	backlog.Source = string(source)
	backlog.Oldest = max(now.Sub(oldest), 0)
	return backlog, err
}

// These conditions take the arguments of messageArgs.
var (
	isEvent   = `event_id = ` + textParam(1) + ` AND source = ` + textParam(2)
	isMessage = isEvent + ` AND body_hash = $3::bytea`

	// isUnchangedMessage also takes the expected run_at. With "=", the planner could prefer the index on that column.
	isUnchangedMessage = isMessage + ` AND run_at IS NOT DISTINCT FROM $4::text::timestamptz`
)

// messageArgs returns the event ID, the source and the body's hash, followed by more.
func messageArgs(id store.MessageID, more ...any) []any {
	return append([]any{[]byte(id.EventID), []byte(id.Source), id.BodyHash[:]}, more...)
}

// isSelected returns the condition for the dead letters of a selection, and its arguments.
func isSelected(selection store.Selection) (string, []any) {
	conditions := []string{"run_at IS NULL"}
	var args []any
	if selection.Source != "" {
		args = append(args, []byte(selection.Source))
		conditions = append(conditions, "source = "+textParam(len(args)))
	}
	if selection.EventID != "" {
		args = append(args, []byte(selection.EventID))
		conditions = append(conditions, "event_id = "+textParam(len(args)))
	}
	if !selection.After.IsZero() {
		args = append(args, timeOrNull(selection.After))
		conditions = append(conditions, fmt.Sprintf("received_at > $%d::text::timestamptz", len(args)))
	}
	if !selection.Until.IsZero() {
		args = append(args, timeOrNull(selection.Until))
		conditions = append(conditions, fmt.Sprintf("received_at <= $%d::text::timestamptz", len(args)))
	}
	return strings.Join(conditions, " AND "), args
}

// textParam returns the expression for a parameter that is the UTF-8 bytes of a text.
func textParam(position int) string {
	return "convert_from($" + strconv.Itoa(position) + "::bytea, 'UTF8')"
}

// timeOrNull returns a time as a text argument, or NULL for the zero time.
func timeOrNull(t time.Time) any {
	if t.IsZero() {
		return nil
	}
	return t.UTC().Format("2006-01-02T15:04:05.000000Z")
}

// notNull keeps a driver from sending nil as NULL.
func notNull(data []byte) []byte {
	if data == nil {
		return []byte{}
	}
	return data
}

func (i inbox) wrapError(operation string, err error) error {
	switch {
	case err == nil:
		return nil
	case isSchemaMismatch(err):
		return &store.InboxSchemaError{Table: i.table, Cause: err}
	}
	return fmt.Errorf("inbox: %s: %w", operation, err)
}
