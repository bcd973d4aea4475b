package postgres

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// OldestKeyAge implements store.Admin. The BRIN index cannot sort, so it uses the order of the expiry index.
func (a admin) OldestKeyAge(ctx context.Context, source string) (time.Duration, error) {
	return bounded(ctx, a.db, func(q store.Querier) (time.Duration, error) {
		search := oldestKeySearch{q: q, table: a.table, source: source}
		distributed, err := IsDistributed(ctx, q, a.table)
		if err != nil {
			return 0, err
		}
		if err := applyPlan(ctx, q, distributed, useExpiryIndex); err != nil {
			return 0, err
		}
		if distributed { // The search would make each shard send its first keys to the coordinator.
			return search.ageAmong(ctx, a.table.Quoted())
		}
		return search.age(ctx)
	})
}

const (
	whereSourceIsFirstArgument = ` WHERE source = ($1::text::jsonb #>> '{}')`
	inOrderOfExpiry            = ` ORDER BY expires_at, claimed_at`

	// maxKeysOfSmallSource is the estimated size up to which a source is read without trying the expiry index, which may
	// begin with many deleted keys.
	maxKeysOfSmallSource = 1000

	// costOfOwnKey is about how many keys can be searched by expiry for the cost of reading one by its source, which can
	// take a page of its own.
	costOfOwnKey = 30

	// sampledPages is how many pages are read to learn roughly where a source begins.
	sampledPages = 200
)

// useBitmapScan reads each page of the table once, although the primary key has a source's keys in no useful order.
// With less memory, the bitmap of a large source would record only pages, and the scan would compare all of their keys.
var useBitmapScan = []setting{{"enable_bitmapscan", "on"}, {"enable_indexscan", "off"}, {"work_mem", "64MB"}}

// oldestKeySearch finds the key of a source that expires first, in one transaction.
type oldestKeySearch struct {
	q      store.Querier
	table  store.Table
	source string
}

// age looks for the source at the start of the expiry index, among about as many keys as the source has. If it is not
// there, age searches further or reads all of its keys, whichever seems cheaper. A wrong estimate costs time, but does
// not change the result.
func (s oldestKeySearch) age(ctx context.Context) (time.Duration, error) {
	size, err := s.estimateSize(ctx)
	if err != nil {
		return 0, err
	}
	keys := `SELECT source, claimed_at, expires_at FROM ` + s.table.Quoted()
	if size > maxKeysOfSmallSource {
		age, err := s.ageAmong(ctx, `(`+keys+inOrderOfExpiry+` LIMIT $2) AS first_keys`, size)
		if err != nil || age > 0 {
			return age, err
		}
		isEarly, err := s.beginsEarly(ctx)
		if err != nil {
			return 0, err
		}
		if isEarly {
			return s.ageAmong(ctx, s.table.Quoted())
		}
	}

	if err := setLocal(ctx, s.q, useBitmapScan...); err != nil {
		return 0, err
	}
	// OFFSET hides the outer query's order from the planner, which would otherwise consider the expiry index.
	return s.ageAmong(ctx, `(`+keys+whereSourceIsFirstArgument+` OFFSET 0) AS own_keys`)
}

// estimateSize asks the planner how many keys the source has. Counting them would read a page for each key that was
// added or deleted since the last vacuum.
func (s oldestKeySearch) estimateSize(ctx context.Context) (int64, error) {
	// The plan contains the source's name, which another encoding could reject, or turn into invalid JSON.
	if err := setLocal(ctx, s.q, setting{"client_encoding", "UTF8"}); err != nil {
		return 0, err
	}
	var text []byte
	scan := func(rows *sql.Rows) error { return rows.Scan(&text) }
	if err := s.forEachRow(ctx, scan, `EXPLAIN (FORMAT JSON) SELECT 1 FROM `+s.table.Quoted()+whereSourceIsFirstArgument); err != nil {
		return 0, err
	}
	var explained [1]struct {
		Plan struct {
			Rows float64 `json:"Plan Rows"`
		} `json:"Plan"`
	}
	if err := json.Unmarshal(text, &explained); err != nil {
		return 0, fmt.Errorf("estimate the size of a source: %w", err)
	}
	return int64(explained[0].Plan.Rows), nil
}

// beginsEarly reports whether the keys before the source's first are cheaper to read than the source. The source shares
// its pages with the later keys, so it costs at most as much as they do. A source that the sample lacks is not early.
func (s oldestKeySearch) beginsEarly(ctx context.Context) (bool, error) {
	storage, err := readStorage(ctx, s.q, s.table)
	if err != nil {
		return false, err
	}
	percent := 100 * sampledPages / float64(max(storage.Pages, sampledPages))
	query := `
WITH sampled AS (
  SELECT source, row_number() OVER (` + inOrderOfExpiry + `) - 1 AS earlier_keys
  FROM ` + s.table.Quoted() + ` TABLESAMPLE SYSTEM ($2::text::real) REPEATABLE (0)
)
SELECT count(*), coalesce(min(earlier_keys), 0), (SELECT count(*) FROM sampled) FROM sampled` + whereSourceIsFirstArgument
	var own, earlier, total int64
	if err := s.forEachRow(ctx, scanInto(&own, &earlier, &total), query, fmt.Sprint(percent)); err != nil {
		return false, err
	}
	later := total - earlier
	return earlier < min(own*costOfOwnKey, later), nil
}

// ageAmong returns the age of the source's key that expires first in a table or a subquery, or 0 if there is none.
func (s oldestKeySearch) ageAmong(ctx context.Context, keys string, args ...any) (age time.Duration, err error) {
	firstKey := `SELECT claimed_at FROM ` + keys + whereSourceIsFirstArgument + inOrderOfExpiry + ` LIMIT 1`
	query := `SELECT ` + asUnixMicros("claimed_at") + `, ` + asUnixMicros("now()") + ` FROM (` + firstKey + `) AS first_key`
	scan := func(rows *sql.Rows) error {
		var claimedAt, now unixMicros
		err := rows.Scan(&claimedAt, &now)
		age = store.KeyAge(claimedAt.time(), now.time())
		return err
	}
	err = s.forEachRow(ctx, scan, query, args...)
	return age, err
}

// forEachRow runs a query whose first argument is the source.
func (s oldestKeySearch) forEachRow(ctx context.Context, scan func(*sql.Rows) error, query string, more ...any) error {
	args := append([]any{canonjson.ASCII(s.source)}, more...)
	return statementError("find the oldest key", forEachRow(ctx, s.q, scan, query, args...))
}
