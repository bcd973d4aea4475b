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
// time is never in the past, where deleteExpired has already been. The addition is in UTC because Citus rejects an
// UPDATE that depends on the session's time zone.
func backfillExpiry(fallback store.Retentions) change {
	return change{
		name:   "backfill expiry times",
		set:    "expires_at = greatest(now(), timezone('UTC', timezone('UTC', claimed_at) + " + sourceRetention + "))",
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

// byCTID renders a query that returns the number of changed rows, and the position in the index where the next batch
// resumes. This batch starts at the position in the parameter numbered from.
//
// The array is evaluated once, so that a batch never exceeds its limit. The condition is checked again outside, on the
// row's newest version.
func (c change) byCTID(leaf leafRelation, from int) string {
	candidates := fmt.Sprintf("%s AND %s >= $%d::text::timestamptz", c.where(), c.column, from)
	if c.deletes() {
		candidates += leaf.unreferenced
	}
	return `WITH changed AS (
  ` + c.head(leaf) + ` WHERE ctid = ANY(ARRAY(
    SELECT ctid FROM ` + leaf.name + ` WHERE ` + candidates + `
    ORDER BY expires_at, claimed_at LIMIT $1::bigint FOR UPDATE SKIP LOCKED))
  AND ` + c.where() + `
  RETURNING ` + c.column + ` AS place
)
SELECT count(*), ` + encodedTime("greatest(coalesce(max(place), "+c.bound+"), 'epoch')") + ` FROM changed`
}

// byKey renders the statement for Citus, which rejects ctid.
func (c change) byKey(leaf leafRelation) string {
	return c.head(leaf) + ` WHERE (source, event_id) IN (
  SELECT source, event_id FROM ` + leaf.name + ` WHERE ` + c.where() + ` LIMIT $1::bigint)
AND ` + c.where()
}
