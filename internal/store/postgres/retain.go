package postgres

import (
	"context"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// HasKeysWithoutExpiry reports whether a table has keys without an end, which earlier versions have claimed.
func HasKeysWithoutExpiry(ctx context.Context, q store.Querier, t store.Table) (found bool, err error) {
	query := `SELECT EXISTS (SELECT 1 FROM ` + t.Quoted() + ` WHERE expires_at IS NULL)`
	err = eachRowOf(ctx, q, query, nil, func(scan func(...any) error) error { return scan(&found) })
	if err != nil {
		return false, fmt.Errorf("look for keys without an end: %w", err)
	}
	return found, nil
}

// RetentionApplies reports whether a sweep would treat any key differently because of the non-zero retentions: a key
// without an expiry time, or an expired one that is younger than its retention.
func RetentionApplies(ctx context.Context, q store.Querier, t store.Table, retentions store.Retentions) (applies bool, err error) {
	retention := retentionOf("$1::text::jsonb")
	keys := `SELECT 1 FROM ` + t.Quoted() + ` WHERE ` + retention + ` > '0' AND `
	// ORDER BY keeps the planner on the index, instead of scanning the table in the hope of an early match.
	const first = ` ORDER BY expires_at, claimed_at LIMIT 1`
	query := `SELECT coalesce((` + keys + `expires_at IS NULL` + first + `),
  (` + keys + `expires_at <= now() AND claimed_at > now() - ` + retention + first + `)) IS NOT NULL`
	err = eachRow(ctx, q, query, canonjson.ASCII(retentions), func(scan func(...any) error) error { return scan(&applies) })
	return applies, statementError("look for keys that the retention applies to", err)
}

// Retain looks at so many keys of a source, in the order of their ids, and gives them another retention. It begins
// behind the id after, and returns the last one that it has looked at: "" if none was left.
func Retain(ctx context.Context, q store.Querier, t store.Table, source string, retention time.Duration, after string, limit int) (changed int64, last string, err error) {
	const end = `claimed_at + $3::bigint * interval '1 microsecond'`
	const rest = ` WHERE source = ($1::text::jsonb #>> '{}') AND event_id > ($2::text::jsonb #>> '{}') `
	query := `WITH part AS (
  SELECT max(event_id) AS last FROM (SELECT event_id FROM ` + t.Quoted() + rest + `ORDER BY event_id LIMIT $4::bigint) AS keys
), changed AS (
  UPDATE ` + t.Quoted() + ` SET expires_at = ` + end + rest + `
  AND event_id <= (SELECT last FROM part) AND expires_at IS DISTINCT FROM ` + end + ` RETURNING 1
)
SELECT (SELECT count(*) FROM changed), ` + encodedText("last") + ` FROM part`
	args := []any{canonjson.ASCII(source), canonjson.ASCII(after), retention.Microseconds(), limit}
	err = eachRowOf(ctx, q, query, args, func(scan func(...any) error) error {
		var id Bytes
		err := scan(&changed, &id)
		last = string(id)
		return err
	})
	if err != nil {
		return 0, "", statementError("change the retention of keys", err)
	}
	return changed, last, nil
}
