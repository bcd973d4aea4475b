package postgres

import (
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// change is a statement that deletes or updates the first matching rows in the order of the index on (expires_at,
// claimed_at). $1 is the maximum number of rows.
type change struct {
	// name identifies the change in errors and cursors.
	name string

	// set is the assignment of an UPDATE. It is empty for a DELETE.
	set string

	// column orders the rows, and bound is an expression for its highest matching value.
	column string
	bound  string

	// filter has further conditions, each starting with AND.
	filter string

	// args are the parameters from $2 on.
	args []any
}

// These expressions take the parameters of retentionArgs. The shortest retention lets the index rule out most rows
// before their source is read.
var (
	shortestCutoff  = "now() - $2::double precision * interval '1 second'"
	sourceRetention = retentionOf("$3::text::jsonb")
	pastRetention   = "claimed_at <= now() - " + sourceRetention
)

func retentionArgs(retentions store.Retentions) []any {
	return []any{retentions.Shortest().Seconds(), canonjson.ASCII(retentions)}
}

// retentionOf returns an expression for the retention of a row's source, given store.Retentions as JSON.
func retentionOf(retentions string) string {
	return "interval '1 microsecond' * (coalesce(" + retentions + " ->> source, " + retentions + " ->> '')::double precision / 1000)"
}

// afterClaim returns an expression for a row's claim time plus an interval. The addition is in UTC because Citus
// rejects an UPDATE that depends on the session's time zone.
func afterClaim(interval string) string {
	return "timezone('UTC', timezone('UTC', claimed_at) + " + interval + ")"
}

func deleteExpired(minimum store.Retentions) change {
	c := change{name: "sweep", column: "expires_at", bound: "now()"}
	if !minimum.IsZero() {
		c.filter = " AND claimed_at <= " + shortestCutoff + " AND " + pastRetention
		c.args = retentionArgs(minimum)
	}
	return c
}

func deleteWithoutExpiry(fallback store.Retentions) change {
	return change{
		name:   "sweep keys without an expiry time",
		column: "claimed_at",
		bound:  shortestCutoff,
		filter: " AND expires_at IS NULL AND " + pastRetention,
		args:   retentionArgs(fallback),
	}
}

// backfillExpiry sets the expiry time of the rows that deleteWithoutExpiry would otherwise skip in every sweep. That
// time is never in the past, where deleteExpired has already been.
func backfillExpiry(fallback store.Retentions) change {
	return change{
		name:   "backfill expiry times",
		set:    "expires_at = greatest(now(), " + afterClaim(sourceRetention) + ")",
		column: "claimed_at",
		bound:  shortestCutoff,
		filter: " AND expires_at IS NULL",
		args:   retentionArgs(fallback),
	}
}

func (c change) deletes() bool { return c.set == "" }

func (c change) head(leaf leafRelation) string {
	if c.deletes() {
		return "DELETE FROM " + leaf.name
	}
	return "UPDATE " + leaf.name + " SET " + c.set
}

func (c change) where() string { return c.column + " <= " + c.bound + c.filter }

// render returns a query for the number of changed rows, and the position in the index where the next batch resumes.
// This batch starts at the position in the parameter numbered from. The condition is checked again outside the
// subquery, on the row's newest version.
func (c change) render(leaf leafRelation, from int) string {
	candidates := fmt.Sprintf("%s AND %s >= $%d::text::timestamptz", c.where(), c.column, from)
	if c.deletes() {
		candidates += leaf.unreferenced
	}
	first := ` FROM ` + leaf.name + ` WHERE ` + candidates + `
    ORDER BY expires_at, claimed_at LIMIT $1::bigint`

	// The array is evaluated once, so that a batch never exceeds its limit.
	chosen := `ctid = ANY(ARRAY(
    SELECT ctid` + first + ` FOR UPDATE SKIP LOCKED))`
	if leaf.distributed { // Citus supports neither ctid nor row locks across shards.
		chosen = `(source, event_id) IN (
    SELECT source, event_id` + first + `)`
	}
	return `WITH changed AS (
  ` + c.head(leaf) + ` WHERE ` + chosen + `
  AND ` + c.where() + `
  RETURNING ` + c.column + ` AS place
)
SELECT count(*), ` + encodedTime("greatest(coalesce(max(place), "+c.bound+"), 'epoch')") + ` FROM changed`
}
