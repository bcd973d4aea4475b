package postgres

import (
	"context"
	"encoding/json"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Failure is an event that has not taken effect, though it was delivered. It is a row of the table beside the keys.
type Failure struct {
	Source  string `json:"source"`
	EventID string `json:"event_id"`
	Times   int64  `json:"times"`
	First   micros `json:"first"` // delivery that failed
	Last    micros `json:"last"`
	Reason  string `json:"reason"` // of the last one
}

// maxFailures is how many events the table keeps, the newest, however many fail.
const maxFailures = 100_000

// WriteFailure adds a delivery that has just failed, and came so long ago. It is one message without parameters: so it
// needs no transaction, also behind a pooler, and leaves no prepared statement.
func (d *Database) WriteFailure(ctx context.Context, q store.Querier, key store.Key, reason string, age time.Duration) error {
	text := func(s string) string { return "(" + asText(JSON(s)) + "::jsonb #>> '{}')" }
	_, err := q.ExecContext(ctx, `INSERT INTO `+d.table.Failures().Quoted()+` AS f (source, event_id, times, first_at, last_at, reason)
SELECT `+text(key.Source)+`, `+text(key.EventID)+`, 1, at, at, `+text(reason)+`
FROM (SELECT clock_timestamp() - interval '1 microsecond' * `+strconv.FormatInt(age.Microseconds(), 10)+` AS at) AS came
ON CONFLICT (source, event_id) DO UPDATE SET times = f.times + 1, last_at = greatest(f.last_at, excluded.last_at), reason = excluded.reason`)
	return err
}

// asText is an ASCII text as it stands in a statement, whatever standard_conforming_strings is.
func asText(ascii string) string {
	return `E'` + strings.NewReplacer(`\`, `\\`, `'`, `''`).Replace(ascii) + `'`
}

// TrimFailures deletes events that are too many, and is for whoever writes many.
func (d *Database) TrimFailures(ctx context.Context, q store.Querier) error {
	_, err := q.ExecContext(ctx, deleteFailures(d.table, tooMany(d.table)))
	return err
}

// SweepFailures deletes, in one batch, the events that are too many, that are older than the retention, and that have
// taken effect since.
func (d *Database) SweepFailures(ctx context.Context, q store.Querier, retention time.Duration) error {
	t, there := d.table, false
	err := eachRow(ctx, q, `SELECT pg_catalog.to_regclass($1::text) IS NOT NULL`, t.Failures().Quoted(), func(scan func(...any) error) error { return scan(&there) })
	if err != nil || !there {
		return err
	}
	old := "last_at < now() - interval '1 second' * " + strconv.FormatFloat(retention.Seconds(), 'f', 0, 64)
	_, err = q.ExecContext(ctx, deleteFailures(t, tooMany(t), "SELECT ctid FROM "+t.Failures().Quoted()+" f WHERE "+old+" OR NOT "+pending(t)+" LIMIT 5000"))
	return err
}

func tooMany(t store.Table) string {
	return "SELECT ctid FROM " + t.Failures().Quoted() + " ORDER BY last_at DESC OFFSET " + strconv.Itoa(maxFailures) + " LIMIT 5000"
}

func deleteFailures(t store.Table, which ...string) string {
	name := t.Failures().Quoted()
	return "DELETE FROM " + name + " WHERE ctid = ANY(ARRAY(SELECT ctid FROM " + name + " WHERE ctid = ANY(ARRAY((" +
		strings.Join(which, ") UNION ALL (") + "))) FOR UPDATE SKIP LOCKED))"
}

// pending is the condition that an event f has not taken effect since it failed. A delivery that failed came before the
// key was claimed by the one that did not; and one with another payload came after.
func pending(t store.Table) string {
	return "NOT EXISTS (SELECT FROM " + t.Quoted() + " k WHERE k.source = f.source AND k.event_id = f.event_id AND k.claimed_at >= f.last_at)"
}

// ListFailures finds events that failed and have not taken effect since, the newest first.
func ListFailures(ctx context.Context, q store.Querier, t store.Table, s Search) (failures []Failure, err error) {
	like := "strpos(event_id, $3::text::jsonb #>> '{}') > 0"
	if s.Whole {
		like = "event_id = ($3::text::jsonb #>> '{}')"
	}
	args := []any{timeText(s.Since, farPast), JSON(s.Source), JSON(s.ID), strconv.Itoa(s.Limit)}
	afterCursor, args := s.Before.condition("last_at", args)
	query := `SELECT ` + encodedText(`json_build_object('source', source, 'event_id', event_id, 'times', times, 'first', `+asMicros("first_at")+`,
  'last', `+asMicros("last_at")+`, 'reason', reason)::text`) + `
FROM ` + t.Failures().Quoted() + ` f
WHERE last_at >= $1::text::timestamptz AND ` + afterCursor + ` AND ($2::text::jsonb #>> '{}') IN ('', source)
  AND ` + like + ` AND ` + pending(t) + `
ORDER BY last_at DESC, source DESC, event_id DESC LIMIT $4::text::bigint`
	err = eachRowOf(ctx, q, query, args, func(scan func(...any) error) error {
		var text Bytes
		var f Failure
		if err := scan(&text); err != nil {
			return err
		}
		if err := json.Unmarshal(text, &f); err != nil {
			return fmt.Errorf("read a failure: %w", err)
		}
		failures = append(failures, f)
		return nil
	})
	return failures, statementError("list the events that failed", err)
}
