package postgres

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// This file chooses the index for queries by claim time, because the planner cannot once a table has been swept.
//
// New keys reuse the pages of deleted ones, and a BRIN summary never shrinks. A reused range of pages therefore matches
// every time before its newest key, until the index is rebuilt. For a recent time the BRIN index stays cheap, but for
// an old one it selects the pages of all newer keys. The expiry index has the claim time as its second column, so a
// query reads all of it, but it is several times smaller than the table.
//
// The planner sees only the correlation of claimed_at with the order of the pages, which rises and falls as the keys
// move through the table. TestQueriesOnAnAgedTable checks what the queries read.

// setting is a parameter of the server. Both fields are constants.
type setting struct{ name, value string }

var (
	// useBRIN makes it too expensive to read a whole B-tree. The primary key can still serve a source with few keys.
	useBRIN = setting{"cpu_index_tuple_cost", "1"}

	// useExpiryIndex rules out the BRIN index, which supports only bitmap scans.
	useExpiryIndex = setting{"enable_bitmapscan", "off"}

	// planSettings accompany either choice. A prepared statement would otherwise keep a plan that was made for the other.
	// The rest repeats setLimits for the workers of Citus.
	planSettings = []setting{{"plan_cache_mode", "force_custom_plan"}, {"enable_seqscan", "off"}, {"jit", "off"}}
)

// setPlan applies useBRIN or useExpiryIndex to the rest of a transaction.
func (a admin) setPlan(ctx context.Context, q store.Querier, index setting) error {
	distributed, err := IsDistributed(ctx, q, a.table)
	if err != nil {
		return err
	}
	return applyPlan(ctx, q, distributed, index)
}

// applyPlan is setPlan for a caller that knows whether the table is distributed.
func applyPlan(ctx context.Context, q store.Querier, distributed bool, index setting) error {
	settings := slices.Concat(planSettings, []setting{index})
	if distributed {
		return setOnWorkers(ctx, q, settings...)
	}
	return setLocal(ctx, q, settings...)
}

// setLocal changes settings for the rest of a transaction, in one round trip.
func setLocal(ctx context.Context, q store.Querier, settings ...setting) error {
	var calls []string
	for _, s := range settings {
		calls = append(calls, fmt.Sprintf("set_config('%s', '%s', true)", s.name, s.value))
	}
	_, err := q.ExecContext(ctx, "SELECT "+strings.Join(calls, ", "))
	return statementError("change the transaction's settings", err)
}

// setOnWorkers is setLocal for Citus, which forwards only SET statements.
func setOnWorkers(ctx context.Context, q store.Querier, settings ...setting) error {
	forward := setting{"citus.propagate_set_commands", "local"}
	for _, s := range slices.Concat([]setting{forward}, settings) {
		if _, err := q.ExecContext(ctx, fmt.Sprintf("SET LOCAL %s = '%s'", s.name, s.value)); err != nil {
			return statementError("change the transaction's settings", err)
		}
	}
	return nil
}

// probeTimeout is the most that the BRIN index may add to each window of a search.
var probeTimeout = setting{"statement_timeout", "300ms"}

// isBRINSlowAt reports whether the BRIN index selects too many pages for a time. Only a superuser could read its
// summaries, so this looks up one instant, for which an accurate index selects almost none.
func (a admin) isBRINSlowAt(ctx context.Context, at time.Time) (bool, error) {
	return bounded(ctx, a.db, func(q store.Querier) (bool, error) {
		if err := a.setPlan(ctx, q, useBRIN); err != nil {
			return false, err
		}
		if err := setLocal(ctx, q, probeTimeout); err != nil {
			return false, err
		}
		_, err := q.ExecContext(ctx, `SELECT count(*) FROM `+a.table.Quoted()+` WHERE claimed_at = $1::timestamptz`, timeText(at, farPast))
		if timedOut(ctx, err) {
			return true, nil
		}
		return false, statementError("search by time", err)
	})
}

// timedOut reports whether the server cancelled a statement whose caller is still waiting.
func timedOut(ctx context.Context, err error) bool {
	return SQLState(err) == "57014" && ctx.Err() == nil // query_canceled
}
