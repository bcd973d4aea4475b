package sqlbase

import (
	"context"
	"database/sql"
	"fmt"
	"strconv"
	"strings"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Inbox implements store.Inbox, except for adding messages.
//
// Each statement runs in a transaction of the store, even if it is the only one. At MySQL's default isolation level
// it would otherwise lock gaps, and block the messages that are being added.
type Inbox struct {
	Table store.Table

	// Name is the table's quoted name.
	Name string

	// RunInTx is store.Store.RunInTx.
	RunInTx func(ctx context.Context, pool gorm.ConnPool, access store.Access, fn func(gorm.ConnPool) error) error

	// Now is an expression for the server's time, in TimeLayout. If the clock is coarser than a microsecond, Now is the
	// start of its current tick, and EndOfTick the end.
	Now       string
	EndOfTick string

	// RunAtEquals is the condition that run_at equals its argument.
	RunAtEquals string

	// DueHint follows the table's name, and selects the index on source and run_at.
	DueHint string

	// SkipLocked follows a SELECT to omit the rows that other transactions have locked, and AllowSkipLocked precedes its
	// statement.
	SkipLocked      string
	AllowSkipLocked string

	// DeleteByKey begins a DELETE that uses the primary key, up to its WHERE clause.
	DeleteByKey string

	// Recognize makes the error of an unknown driver classifiable.
	Recognize func(error) error

	// IsMissingObject is store.Store.IsMissingObject.
	IsMissingObject func(error) bool

	// IsConflict reports whether a transaction was rolled back in favour of a concurrent one.
	IsConflict func(error) bool
}

// MessageColumns follows the table's name in the INSERT of a message.
const MessageColumns = " (event_id, source, body_hash, run_at, running, attempts, pauses, received_at, safe_until, last_error, header, body)"

// AddMessageArgs returns the arguments of the INSERT of a message: the event ID, the source, the body's hash, the
// retention in microseconds, the header and the body.
func AddMessageArgs(message store.NewMessage) []any {
	return messageArgs(message.MessageID, message.Retention.Microseconds(), notNull(message.Header), notNull(message.Body))
}

// maxPollRetries covers Galera, which aborts a locking read in favour of a write from another node.
const maxPollRetries = 5

// Due implements store.Inbox.
func (i Inbox) Due(ctx context.Context, e store.Executor, sources []string, limit int) ([]store.DueMessage, error) {
	part := `SELECT event_id, source, body_hash, running, attempts, pauses,
  CAST(run_at AS CHAR), CAST(received_at AS CHAR), CAST(safe_until AS CHAR), CAST(` + i.Now + ` AS CHAR)
FROM (SELECT event_id, source, body_hash, running, attempts, pauses, run_at, received_at, safe_until FROM ` + i.Name + i.DueHint + `
  WHERE source = ? AND run_at <= ` + i.EndOfTick + ` ORDER BY run_at LIMIT ` + strconv.Itoa(limit) + i.SkipLocked + `) AS due`
	query := i.AllowSkipLocked + part + strings.Repeat("\nUNION ALL "+part, len(sources)-1)
	args := make([]any, len(sources))
	for n, source := range sources {
		args[n] = source
	}

	var due []store.DueMessage
	scan := func(rows *sql.Rows) error {
		var (
			m         store.DueMessage
			hash      []byte
			safeUntil *Time
		)
		err := rows.Scan(&m.EventID, &m.Source, &hash, &m.Running, &m.Attempts, &m.Pauses,
			(*Time)(&m.RunAt), (*Time)(&m.ReceivedAt), &safeUntil, (*Time)(&m.ReadAt))
		copy(m.BodyHash[:], hash)
		if safeUntil != nil {
			m.SafeUntil = time.Time(*safeUntil)
		}
		due = append(due, m)
		return err
	}
	err := i.read(ctx, e, scan, query, args...)
	for retries := 0; i.IsConflict(err) && retries < maxPollRetries; retries++ {
		due = nil
		err = i.read(ctx, e, scan, query, args...)
	}
	if err != nil {
		return nil, i.WrapError("find due messages", err)
	}
	return due, nil
}

// Reserve implements store.Inbox.
func (i Inbox) Reserve(ctx context.Context, e store.Executor, id store.MessageID, from, until time.Time) (bool, error) {
	update := "UPDATE " + i.Name + ForcePrimaryKey + " SET run_at = ?, running = TRUE, attempts = attempts + 1" + i.whereUnchanged()
	changed, err := i.Write(ctx, e, update, append([]any{timeOrNull(until)}, messageArgs(id, timeOrNull(from))...)...)
	if i.IsConflict(err) { // A worker on another node was first.
		return false, nil
	}
	return changed > 0, i.WrapError("reserve a message", err)
}

// Read implements store.Inbox.
func (i Inbox) Read(ctx context.Context, e store.Executor, id store.MessageID) (*store.Payload, error) {
	var payload *store.Payload
	scan := func(rows *sql.Rows) error {
		payload = &store.Payload{}
		return rows.Scan(&payload.Header, &payload.Body)
	}
	if err := i.read(ctx, e, scan, "SELECT header, body FROM "+i.Name+whereMessage, messageArgs(id)...); err != nil {
		return nil, i.WrapError("read a message", err)
	}
	return payload, nil
}

// Reschedule implements store.Inbox.
func (i Inbox) Reschedule(ctx context.Context, e store.Executor, id store.MessageID, from time.Time, next store.Schedule, lastError string) (bool, error) {
	query := "UPDATE " + i.Name + ForcePrimaryKey +
		" SET run_at = ?, running = FALSE, attempts = ?, pauses = ?, safe_until = ?, last_error = ?" + i.whereUnchanged()
	values := []any{timeOrNull(next.RunAt), next.Attempts, next.Pauses, timeOrNull(next.SafeUntil), lastError}
	changed, err := i.Write(ctx, e, query, append(values, messageArgs(id, timeOrNull(from))...)...)
	return changed > 0, i.WrapError("record a failed attempt", err)
}

// Complete implements store.Inbox.
func (i Inbox) Complete(ctx context.Context, e store.Executor, id store.MessageID, receivedAt time.Time) error {
	query := i.DeleteByKey + " WHERE event_id = ? AND source = ? AND (body_hash = ? AND received_at = ? OR run_at IS NULL)"
	_, err := e.Exec(ctx, query, messageArgs(id, timeOrNull(receivedAt))...)
	return i.WrapError("delete the message", err)
}

// Delete implements store.Inbox.
func (i Inbox) Delete(ctx context.Context, e store.Executor, id store.MessageID) error {
	_, err := i.Write(ctx, e, i.DeleteByKey+whereMessage, messageArgs(id)...)
	return i.WrapError("delete the message", err)
}

// DeadLetters implements store.Inbox.
func (i Inbox) DeadLetters(ctx context.Context, e store.Executor, selection store.Selection, limit int) ([]store.DeadLetter, error) {
	where, args := whereSelected(selection)
	query := "SELECT event_id, source, attempts, last_error, CAST(received_at AS CHAR), header, body FROM " + i.Name + where +
		" ORDER BY received_at LIMIT " + strconv.Itoa(limit)
	var letters []store.DeadLetter
	scan := func(rows *sql.Rows) error {
		var letter store.DeadLetter
		err := rows.Scan(&letter.EventID, &letter.Source, &letter.Attempts, &letter.LastError,
			(*Time)(&letter.ReceivedAt), &letter.Header, &letter.Body)
		letters = append(letters, letter)
		return err
	}
	if err := i.read(ctx, e, scan, query, args...); err != nil {
		return nil, i.WrapError("list dead letters", err)
	}
	return letters, nil
}

// BatchEnd implements store.Inbox.
func (i Inbox) BatchEnd(ctx context.Context, e store.Executor, selection store.Selection, size int) (time.Time, error) {
	where, args := whereSelected(selection)
	query := "SELECT CAST(received_at AS CHAR) FROM " + i.Name + where + " ORDER BY received_at LIMIT 1 OFFSET " + strconv.Itoa(size-1)
	var end time.Time
	err := i.read(ctx, e, func(rows *sql.Rows) error { return rows.Scan((*Time)(&end)) }, query, args...)
	return end, i.WrapError("find dead letters", err)
}

// CountExpired implements store.Inbox.
func (i Inbox) CountExpired(ctx context.Context, e store.Executor, selection store.Selection) (int64, error) {
	where, args := whereSelected(selection)
	query := "SELECT COUNT(*) FROM " + i.Name + where + " AND NOT " + i.isSafeToRun()
	var count int64
	err := i.read(ctx, e, func(rows *sql.Rows) error { return rows.Scan(&count) }, query, args...)
	return count, i.WrapError("count dead letters", err)
}

// Retry implements store.Inbox.
func (i Inbox) Retry(ctx context.Context, e store.Executor, selection store.Selection) (int64, error) {
	where, args := whereSelected(selection)
	count, err := i.Write(ctx, e, i.makeDue()+where+" AND "+i.isSafeToRun(), args...)
	return count, i.WrapError("retry dead letters", err)
}

// ForceRetry implements store.Inbox.
func (i Inbox) ForceRetry(ctx context.Context, e store.Executor, selection store.Selection) (int64, error) {
	where, args := whereSelected(selection)
	count, err := i.Write(ctx, e, i.makeDue()+", safe_until = NULL"+where, args...)
	return count, i.WrapError("retry dead letters", err)
}

func (i Inbox) makeDue() string {
	return "UPDATE " + i.Name + " SET run_at = " + i.Now + ", attempts = 0, pauses = 0"
}

// isSafeToRun returns the condition that a message is not past its SafeUntil.
func (i Inbox) isSafeToRun() string { return "(safe_until IS NULL OR safe_until >= " + i.Now + ")" }

// Discard implements store.Inbox.
func (i Inbox) Discard(ctx context.Context, e store.Executor, selection store.Selection) (int64, error) {
	where, args := whereSelected(selection)
	count, err := i.Write(ctx, e, "DELETE FROM "+i.Name+where, args...)
	return count, i.WrapError("discard dead letters", err)
}

// Backlog implements store.Inbox.
func (i Inbox) Backlog(ctx context.Context, e store.Executor) ([]store.SourceBacklog, error) {
	query := "SELECT source, COUNT(run_at), COUNT(*) - COUNT(run_at), " +
		"CAST(MIN(CASE WHEN run_at IS NOT NULL THEN received_at END) AS CHAR), CAST(" + i.Now + " AS CHAR) FROM " + i.Name + " GROUP BY source"
	var backlog []store.SourceBacklog
	scan := func(rows *sql.Rows) error {
		var (
			source store.SourceBacklog
			oldest *Time
			now    time.Time
		)
		err := rows.Scan(&source.Source, &source.Pending, &source.Dead, &oldest, (*Time)(&now))
		if oldest != nil {
			source.Oldest = max(now.Sub(time.Time(*oldest)), 0)
		}
		backlog = append(backlog, source)
		return err
	}
	if err := i.read(ctx, e, scan, query); err != nil {
		return nil, i.WrapError("count messages", err)
	}
	return backlog, nil
}

// Write commits one statement on the pool of e, and returns the number of rows that it changed.
func (i Inbox) Write(ctx context.Context, e store.Executor, query string, args ...any) (int64, error) {
	var changed int64
	err := i.RunInTx(ctx, e.Conn, store.ReadWrite, func(tx gorm.ConnPool) (err error) {
		e.Conn = tx
		changed, err = e.Exec(ctx, query, args...)
		return err
	})
	if err != nil {
		return 0, err
	}
	return changed, nil
}

// read runs one query on the pool of e.
func (i Inbox) read(ctx context.Context, e store.Executor, scan func(*sql.Rows) error, query string, args ...any) error {
	return i.RunInTx(ctx, e.Conn, store.ReadOnly, func(tx gorm.ConnPool) error {
		e.Conn = tx
		return e.Query(ctx, scan, query, args...)
	})
}

// WrapError adds the name of the operation to an error. It returns nil for nil.
func (i Inbox) WrapError(operation string, err error) error {
	switch {
	case err == nil:
		return nil
	case i.IsMissingObject(err):
		return &store.InboxSchemaError{Table: i.Table, Cause: err}
	}
	return fmt.Errorf("inbox: %s: %w", operation, i.Recognize(err))
}

// whereMessage takes the arguments of messageArgs.
const whereMessage = " WHERE event_id = ? AND source = ? AND body_hash = ?"

// whereUnchanged returns whereMessage with one more argument, the expected run_at.
func (i Inbox) whereUnchanged() string { return whereMessage + " AND " + i.RunAtEquals }

// messageArgs returns the event ID, the source and the body's hash, followed by more.
func messageArgs(id store.MessageID, more ...any) []any {
	return append([]any{id.EventID, id.Source, id.BodyHash[:]}, more...)
}

// whereSelected returns the WHERE clause for the dead letters of a selection, and its arguments.
func whereSelected(selection store.Selection) (string, []any) {
	where := " WHERE run_at IS NULL"
	var args []any
	if selection.Source != "" {
		where += " AND source = ?"
		args = append(args, selection.Source)
	}
	if selection.EventID != "" {
		where += " AND event_id = ?"
		args = append(args, selection.EventID)
	}
	if !selection.After.IsZero() {
		where += " AND received_at > ?"
		args = append(args, timeOrNull(selection.After))
	}
	if !selection.Until.IsZero() {
		where += " AND received_at <= ?"
		args = append(args, timeOrNull(selection.Until))
	}
	return where, args
}

// timeOrNull returns a time as a text argument, or NULL for the zero time.
func timeOrNull(t time.Time) any {
	if t.IsZero() {
		return nil
	}
	return t.UTC().Format(TimeLayout)
}

// notNull keeps a driver from sending nil as NULL.
func notNull(data []byte) []byte {
	if data == nil {
		return []byte{}
	}
	return data
}
