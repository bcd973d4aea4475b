package sqlbase

import (
	"context"
	"database/sql"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

const isHeld = "COALESCE(run_at = held_until, FALSE)"

// whereSequence takes an ordering key and a source. The last condition is that of SQLite's partial index.
const whereSequence = " WHERE ordering_key = ? AND source = ? AND ordering_position IS NOT NULL"

// Head implements store.Inbox.
func (i Inbox) Head(ctx context.Context, e store.Executor, sequence store.Sequence, limit int) (store.Head, error) {
	isActive := "COALESCE(running OR run_at <= " + i.EndOfTick + ", FALSE)"
	query := "SELECT event_id, " + isDead.SQL + ", " + isActive + ", " + isHeld + ", CAST(held_until AS CHAR) FROM " + i.Name + i.OrderHint +
		whereSequence + " ORDER BY ordering_position, event_id" + limitTo(limit)
	var head store.Head
	scan := func(rows *sql.Rows) error {
		var m store.OrderedMessage
		err := rows.Scan(&m.EventID, &m.IsDead, &m.IsActive, &m.IsHeld, (*optionalTime)(&m.HeldUntil))
		head = append(head, m)
		return err
	}
	err := i.read(ctx, e, scan, query, sequence.OrderingKey, sequence.Source)
	return head, i.WrapError("find the first message of an ordering key", err)
}

// IsOtherRunning implements store.Inbox. The plus sign keeps SQLite from using the index on run_at.
func (i Inbox) IsOtherRunning(ctx context.Context, e store.Executor, sequence store.Sequence, eventID string) (bool, error) {
	query := "SELECT COUNT(*) > 0 FROM " + i.Name + i.RunningHint +
		" WHERE ordering_key = ? AND source = ? AND running = TRUE AND +" + i.isNotDue().SQL + " AND event_id <> ?"
	var found bool
	err := i.read(ctx, e, scanInto(&found), query, sequence.OrderingKey, sequence.Source, eventID)
	return found, i.WrapError("find the running messages of an ordering key", err)
}

// Hold implements store.Inbox.
func (i Inbox) Hold(ctx context.Context, e store.Executor, id store.MessageID, from time.Time, next store.Schedule) (bool, error) {
	update := "UPDATE " + i.Name + ForcePrimaryKey +
		" SET run_at = ?, held_until = ?, running = FALSE, failed_at = NULL, attempts = ?, pauses = ?, safe_until = ?" + i.whereUnchanged()
	until := timeOrNull(next.RunAt)
	values := []any{until, until, int64(next.Attempts), int64(next.Pauses), timeOrNull(next.SafeUntil)}
	changed, err := i.writeInline(ctx, e, update, append(values, messageArgs(id, timeOrNull(from))...)...)
	if i.IsConflict(err) { // As in Reserve.
		return false, nil
	}
	return changed > 0, i.WrapError("hold a message", err)
}

// ShortenHold implements store.Inbox.
func (i Inbox) ShortenHold(ctx context.Context, e store.Executor, key store.Key, limit time.Duration) error {
	update := "UPDATE " + i.Name + ForcePrimaryKey + " SET run_at = " + i.FromNow + ", held_until = " + i.FromNow +
		" WHERE event_id = ? AND source = ? AND " + isHeld + " AND held_until > " + i.FromNow
	delay := limit.Microseconds()
	_, err := i.writeBatch(ctx, e, update, []any{delay, delay, key.EventID, key.Source, delay})
	return i.WrapError("shorten the hold of a message", err)
}

// Resume implements store.Inbox.
func (i Inbox) Resume(ctx context.Context, e store.Executor, key store.Key, since time.Time) error {
	update := "UPDATE " + i.Name + ForcePrimaryKey + " SET run_at = CASE WHEN received_at > ? THEN received_at ELSE COALESCE(?, " + i.Now + ") END," +
		" held_until = NULL WHERE event_id = ? AND source = ? AND " + isHeld
	_, err := i.writeBatch(ctx, e, update, []any{timeOrNull(since), timeOrNull(since), key.EventID, key.Source})
	return i.WrapError("resume a held message", err)
}

// EndBackoff implements store.Inbox.
func (i Inbox) EndBackoff(ctx context.Context, e store.Executor, key store.Key) error {
	update := "UPDATE " + i.Name + ForcePrimaryKey + " SET run_at = " + i.Now + " WHERE event_id = ? AND source = ? AND NOT running AND +" + i.isNotDue().SQL
	_, err := i.writeBatch(ctx, e, update, []any{key.EventID, key.Source})
	return i.WrapError("end the backoff of a duplicate", err)
}

// ClearPosition implements store.Inbox.
func (i Inbox) ClearPosition(ctx context.Context, e store.Executor, id store.MessageID) error {
	_, err := i.Write(ctx, e, "UPDATE "+i.Name+ForcePrimaryKey+" SET ordering_position = NULL"+whereMessage, messageArgs(id)...)
	return i.WrapError("clear the position of a message", err)
}

// MoveLast implements store.Inbox. It takes two statements, because MySQL's UPDATE cannot read its own table.
func (i Inbox) MoveLast(ctx context.Context, e store.Executor, sequence store.Sequence, eventID string) (int64, error) {
	const operation = "move a message to the end of its ordering key"
	query := "SELECT COALESCE(MAX(ordering_position), 0) FROM " + i.Name + i.OrderHint + whereSequence
	var last int64
	if err := i.read(ctx, e, scanInto(&last), query, sequence.OrderingKey, sequence.Source); err != nil {
		return 0, i.WrapError(operation, err)
	}
	update := "UPDATE " + i.Name + ForcePrimaryKey + " SET ordering_position = ?" + whereSequence +
		" AND event_id = ? AND NOT (running AND " + i.isNotDue().SQL + ")"
	moved, err := i.writeBatch(ctx, e, update, []any{last + 1, sequence.OrderingKey, sequence.Source, eventID})
	return moved, i.WrapError(operation, err)
}

// CountHeldBack implements store.Inbox.
func (i Inbox) CountHeldBack(ctx context.Context, e store.Executor, message store.MessageSummary, limit int64) (int64, error) {
	follows := i.Compare([]string{"ordering_position", "event_id"}, ">", []any{message.OrderingPosition, message.EventID})
	where := follows.and(holds("event_id <>", message.EventID)).and(Condition{SQL: "+" + isPending.SQL})
	query := "SELECT COUNT(*) FROM (SELECT 1 FROM " + i.Name + i.OrderHint + whereSequence + " AND " + where.SQL + " LIMIT ?) AS later"
	var count int64
	err := i.readBounded(ctx, e, scanInto(&count), query, append([]any{message.OrderingKey, message.Source}, where.ArgsWith(limit)...)...)
	return count, i.WrapError("count held messages", err)
}

// ForceSequence implements store.Inbox.
func (i Inbox) ForceSequence(ctx context.Context, e store.Executor, sequence store.Sequence) error {
	update := "UPDATE " + i.Name + i.OrderHint + " SET safe_until = NULL" + whereSequence + " AND +" + isPending.SQL + " AND NOT " + i.isSafeToRun().SQL
	_, err := i.writeBatch(ctx, e, update, []any{sequence.OrderingKey, sequence.Source})
	return i.WrapError("force the messages of an ordering key", err)
}
