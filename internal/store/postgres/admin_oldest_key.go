package postgres

import (
	"context"
	"database/sql"
	"strconv"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// OldestKeyAge implements store.Admin. The BRIN index cannot sort, so it uses the order of the expiry index.
func (a admin) OldestKeyAge(ctx context.Context, source string) (time.Duration, error) {
	return bounded(ctx, a.db, func(q store.Querier) (time.Duration, error) {
		queries := oldestKeyQueries{ctx: ctx, q: q, table: a.table.Quoted(), source: source}
		distributed, err := IsDistributed(ctx, q, a.table)
		if err != nil {
			return 0, err
		}
		if err := applyPlan(ctx, q, distributed, useExpiryIndex); err != nil {
			return 0, err
		}
		if distributed { // Each shard would send all keys within a limit to the coordinator.
			return queries.AgeAmongAllKeys()
		}
		return store.FindOldestKeyAge(queries)
	})
}

const (
	whereOldestKeySource = ` WHERE source = ($1::text::jsonb #>> '{}')`
	inOrderOfExpiry      = ` ORDER BY expires_at, claimed_at`
)

// useBitmapScan reads each page of the table once, although the primary key has a source's keys in no useful order.
// With less memory, the bitmap of a large source would record only pages, and the scan would compare all of their keys.
var useBitmapScan = []setting{{"enable_bitmapscan", "on"}, {"enable_indexscan", "off"}, {"work_mem", "64MB"}}

// oldestKeyQueries implements store.OldestKeyQueries in one transaction.
type oldestKeyQueries struct {
	ctx    context.Context
	q      store.Querier
	table  string
	source string
}

func (o oldestKeyQueries) HasMoreKeysThan(limit int) (found bool, err error) {
	query := `SELECT 1 FROM ` + o.table + whereOldestKeySource + ` ORDER BY event_id LIMIT 1 OFFSET ` + strconv.Itoa(limit)
	err = o.forEachRow(query, func(*sql.Rows) error {
		found = true
		return nil
	})
	return found, err
}

func (o oldestKeyQueries) AgeAmongFirstKeys(limit int) (time.Duration, error) {
	return o.ageAmong(`(` + o.selectKeys() + inOrderOfExpiry + ` LIMIT ` + strconv.Itoa(limit) + `) AS first_keys`)
}

func (o oldestKeyQueries) AgeAmongAllKeys() (time.Duration, error) { return o.ageAmong(o.table) }

func (o oldestKeyQueries) AgeAmongOwnKeys() (time.Duration, error) {
	if err := setLocal(o.ctx, o.q, useBitmapScan...); err != nil {
		return 0, err
	}
	// OFFSET hides the outer query's order from the planner, which would otherwise consider the expiry index.
	return o.ageAmong(`(` + o.selectKeys() + whereOldestKeySource + ` OFFSET 0) AS own_keys`)
}

func (o oldestKeyQueries) selectKeys() string {
	return `SELECT source, claimed_at, expires_at FROM ` + o.table
}

// ageAmong returns the age of the source's key that expires first in a table or subquery.
func (o oldestKeyQueries) ageAmong(keys string) (age time.Duration, err error) {
	firstKey := `SELECT claimed_at FROM ` + keys + whereOldestKeySource + inOrderOfExpiry + ` LIMIT 1`
	query := `SELECT ` + asUnixMicros("claimed_at") + `, ` + asUnixMicros("now()") + ` FROM (` + firstKey + `) AS first_key`
	err = o.forEachRow(query, func(rows *sql.Rows) error {
		var claimedAt, now unixMicros
		err := rows.Scan(&claimedAt, &now)
		age = store.KeyAge(claimedAt.time(), now.time())
		return err
	})
	return age, err
}

func (o oldestKeyQueries) forEachRow(query string, scan func(*sql.Rows) error) error {
	return statementError("find the oldest key", forEachRow(o.ctx, o.q, scan, query, canonjson.ASCII(o.source)))
}
