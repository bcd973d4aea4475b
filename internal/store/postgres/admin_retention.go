package postgres

import (
	"context"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// HasKeysWithoutExpiry implements store.Admin.
func (a admin) HasKeysWithoutExpiry(ctx context.Context) (bool, error) {
	query := `SELECT EXISTS (SELECT 1 FROM ` + a.table.Quoted() + ` WHERE expires_at IS NULL)`
	var found bool
	if err := forEachRow(ctx, a.pool(), scanInto(&found), query); err != nil {
		return false, fmt.Errorf("check for keys without an expiry time: %w", err)
	}
	return found, nil
}

// RetentionApplies implements store.Admin.
func (a admin) RetentionApplies(ctx context.Context, retentions store.Retentions) (bool, error) {
	retention := retentionOf("$1::text::jsonb")
	keys := `SELECT 1 FROM ` + a.table.Quoted() + ` WHERE ` + retention + ` > '0' AND `
	// ORDER BY makes the planner use the index. Otherwise it may scan the table, expecting an early match.
	const first = ` ORDER BY expires_at, claimed_at LIMIT 1`
	query := `SELECT coalesce((` + keys + `expires_at IS NULL` + first + `),
  (` + keys + `expires_at <= now() AND claimed_at > now() - ` + retention + first + `)) IS NOT NULL`

	var applies bool
	err := forEachRow(ctx, a.pool(), scanInto(&applies), query, canonjson.ASCII(retentions))
	return applies, statementError("check whether the retention applies to any key", err)
}

// SetRetention implements store.Admin.
func (a admin) SetRetention(ctx context.Context, params store.RetentionParams) (store.RetentionResult, error) {
	expiry := afterClaim(`$3::bigint * interval '1 microsecond'`)
	const remaining = ` WHERE source = ($1::text::jsonb #>> '{}') AND event_id > ($2::text::jsonb #>> '{}') `
	query := `WITH part AS (
  SELECT max(event_id) AS last FROM (SELECT event_id FROM ` + a.table.Quoted() + remaining + `ORDER BY event_id LIMIT $4::bigint) AS keys
), changed AS (
  UPDATE ` + a.table.Quoted() + ` SET expires_at = ` + expiry + remaining + `
  AND event_id <= (SELECT last FROM part) AND expires_at IS DISTINCT FROM ` + expiry + ` RETURNING 1
)
SELECT (SELECT count(*) FROM changed), ` + encodedText("last") + ` FROM part`
	args := []any{canonjson.ASCII(params.Source), canonjson.ASCII(params.AfterEventID), params.Retention.Microseconds(), params.Limit}

	var changed int64
	var lastEventID base64Bytes
	if err := forEachRow(ctx, a.pool(), scanInto(&changed, &lastEventID), query, args...); err != nil {
		return store.RetentionResult{}, statementError("change the retention of keys", err)
	}
	return store.RetentionResult{Changed: changed, LastEventID: string(lastEventID)}, nil
}
