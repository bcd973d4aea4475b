//go:build exhaustive

package postgres_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/migrations"
)

const day = 24 * time.Hour

// newMigratedPool has one connection, so that prepared statements are reused.
func newMigratedPool(t *testing.T) *sql.DB {
	t.Helper()
	pool, _ := newDatabase(t, "ENCODING 'UTF8'")
	requireNoError(t, migrations.Up(t.Context(), pool))
	pool.SetMaxOpenConns(1)
	return pool
}

// newAgedTable stores two keys per minute for 60 days, and sweeps every six. Its BRIN ranges are small, like the table.
func newAgedTable(t *testing.T) *sql.DB {
	t.Helper()
	pool := newMigratedPool(t)
	exec(t, pool, "ALTER TABLE idempotency_keys SET (autovacuum_enabled = off)",
		"ALTER INDEX idx_idempotency_keys_claimed_at SET (pages_per_range = 8)", "REINDEX INDEX idx_idempotency_keys_claimed_at")
	for daysAgo := 54; daysAgo >= 0; daysAgo -= 6 {
		end := fmt.Sprintf("now() - interval '%d hours'", 24*daysAgo)
		exec(t, pool, `INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at, completed_at, expires_at)
			SELECT 'shop', md5(at::text), sha256(''), at, at, at + interval '720 hours'
			FROM generate_series(`+end+` - interval '144 hours', `+end+`, '30 seconds') AS at`,
			"DELETE FROM idempotency_keys WHERE expires_at < "+end, "VACUUM idempotency_keys")
	}
	exec(t, pool, "ANALYZE idempotency_keys")
	return pool
}

// pagesRead counts buffer accesses.
type pagesRead struct{ table, expiryIndex int64 }

// scannedExpiryIndex ignores the index's metapage, which the planner may read.
func (p pagesRead) scannedExpiryIndex() bool { return p.expiryIndex > 1 }

// meteredPool adds up the pages that its transactions read, and decides which of their statements time out.
type meteredPool struct {
	*sql.DB

	isBRINSlow bool

	// timeouts has the numbers of the queries by claim time that time out, from 1.
	timeouts []int

	queries int
	read    pagesRead
}

func (p *meteredPool) BeginTx(ctx context.Context, opts *sql.TxOptions) (gorm.ConnPool, error) {
	tx, err := p.DB.BeginTx(ctx, opts)
	if err != nil {
		return nil, err
	}
	metered := &meteredTx{Tx: tx, pool: p}
	metered.before, err = metered.counters(ctx)
	return metered, err
}

type meteredTx struct {
	*sql.Tx

	pool   *meteredPool
	before pagesRead
}

func (tx *meteredTx) counters(ctx context.Context) (pages pagesRead, err error) {
	err = tx.QueryRowContext(ctx, `SELECT pg_stat_get_xact_blocks_fetched('idempotency_keys'::regclass),
		pg_stat_get_xact_blocks_fetched('idx_idempotency_keys_expires_at'::regclass)`).Scan(&pages.table, &pages.expiryIndex)
	return pages, err
}

// ExecContext makes timeouts independent of the machine's speed.
func (tx *meteredTx) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	query = strings.ReplaceAll(query, "'5s'", "'0'")
	if !tx.pool.isBRINSlow {
		return tx.Tx.ExecContext(ctx, strings.ReplaceAll(query, "'300ms'", "'0'"), args...)
	}
	if strings.Contains(query, "WHERE claimed_at = $1") {
		return tx.Tx.ExecContext(ctx, "SELECT pg_sleep(4)")
	}
	return tx.Tx.ExecContext(ctx, query, args...)
}

func (tx *meteredTx) QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error) {
	if strings.Contains(query, "WHERE claimed_at >= ") {
		tx.pool.queries++
		if slices.Contains(tx.pool.timeouts, tx.pool.queries) {
			return nil, &pgconn.PgError{Code: "57014"}
		}
	}
	return tx.Tx.QueryContext(ctx, query, args...)
}

func (tx *meteredTx) Rollback() error {
	if after, err := tx.counters(context.Background()); err == nil { // A timeout aborts the transaction.
		tx.pool.read.table += after.table - tx.before.table
		tx.pool.read.expiryIndex += after.expiryIndex - tx.before.expiryIndex
	}
	return tx.Tx.Rollback()
}

// wantNewestKey checks that a search finds the last key before a time.
func (p *meteredPool) wantNewestKey(t *testing.T, before time.Time) {
	t.Helper()
	var want string
	requireNoError(t, p.QueryRow("SELECT event_id FROM idempotency_keys WHERE claimed_at < $1 ORDER BY claimed_at DESC LIMIT 1", before).Scan(&want))
	page, err := newAdmin(t, p, "idempotency_keys").ListKeys(t.Context(), store.Filter{Before: store.Cursor{Time: before}, Limit: 1})
	if err != nil || len(page.Keys) != 1 || page.Keys[0].Key.EventID != want {
		t.Errorf("before %v: got %+v and %v, want the key %s", before, page, err, want)
	}
}

func TestQueriesOnAnAgedTable(t *testing.T) {
	t.Parallel()
	pool := newAgedTable(t)
	exec(t, pool, "SET plan_cache_mode = force_generic_plan") // The server may choose one after five executions.
	exec(t, pool, "SET random_page_cost = 1.1")               // With this, the planner prefers the B-tree even in a small table.
	var pagesPerDay int64
	requireNoError(t, pool.QueryRow("SELECT pg_relation_size('idempotency_keys') / 8192 / 30").Scan(&pagesPerDay))
	wantBRINScan := func(what string, got pagesRead) {
		t.Helper()
		if got.scannedExpiryIndex() || got.table == 0 || got.table > 2*pagesPerDay {
			t.Errorf("%s: read %+v, want only up to %d pages of the table", what, got, 2*pagesPerDay)
		}
	}
	old := time.Now().Add(-20 * day)

	chart := &meteredPool{DB: pool}
	counts, err := newAdmin(t, chart, "idempotency_keys").CountByHour(t.Context())
	if err != nil || len(counts.Counts) < 23 {
		t.Errorf("got the counts %+v and %v, want one for each hour", counts, err)
	}
	wantBRINScan("the chart", chart.read)

	recent := &meteredPool{DB: pool}
	recent.wantNewestKey(t, time.Now().Add(-10*time.Minute))
	wantBRINScan("a recent time", recent.read)

	stale := &meteredPool{DB: pool}
	stale.wantNewestKey(t, old)
	if stale.read.table < 10*pagesPerDay {
		t.Errorf("the table has not aged: the BRIN index selects only %d pages for an old time", stale.read.table)
	}

	slow := &meteredPool{DB: pool, isBRINSlow: true}
	slow.wantNewestKey(t, old)
	if !slow.read.scannedExpiryIndex() || slow.read.table > 2*pagesPerDay {
		t.Errorf("an old time: read %+v, want the expiry index and up to %d pages of the table", slow.read, 2*pagesPerDay)
	}

	exec(t, pool, "REINDEX INDEX CONCURRENTLY idx_idempotency_keys_claimed_at")
	rebuilt := &meteredPool{DB: pool}
	rebuilt.wantNewestKey(t, old)
	wantBRINScan("an old time after a rebuild", rebuilt.read)
}

func TestOldestKeyDoesNotReadTheKeysOfOtherSources(t *testing.T) {
	t.Parallel()
	pool := newMigratedPool(t)
	insert := func(source string, count int, firstClaim, step, retention string) string {
		return fmt.Sprintf(`INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at, expires_at)
			SELECT '%s', md5(n::text), sha256(''), at, at + interval '%s'
			FROM generate_series(0, %d) AS n, LATERAL (SELECT now() - interval '%s' + n * interval '%s' AS at) AS claim`,
			source, retention, count-1, firstClaim, step)
	}
	exec(t, pool, "ALTER TABLE idempotency_keys SET (autovacuum_enabled = off)", "SET TIME ZONE 'UTC'",
		insert("busy", 200_000, "20 days", "1 second", "30 days"),
		insert("nightly", 80_000, "478 hours", "10 seconds", "30 days"),
		insert("late", 5000, "1 day", "1 second", "30 days"),
		insert("longer", 5000, "25 days", "1 second", "90 days"))
	var size pagesRead
	const sizes = "SELECT pg_relation_size('idempotency_keys') / 8192, pg_relation_size('idx_idempotency_keys_expires_at') / 8192"
	requireNoError(t, pool.QueryRow(sizes).Scan(&size.table, &size.expiryIndex))
	wantFewPages := func(state string, ages map[string]time.Duration) {
		t.Helper()
		for source, want := range ages {
			metered := &meteredPool{DB: pool}
			age, err := newAdmin(t, metered, "idempotency_keys").OldestKeyAge(t.Context(), source)
			readsTooMuch := metered.read.table > size.table/5 || metered.read.expiryIndex > size.expiryIndex/5
			if err != nil || age.Round(day) != want || readsTooMuch {
				t.Errorf("%s, %s: got %v and %v after the pages %+v, want %v after a fifth of %+v", state, source, age, err, metered.read, want, size)
			}
		}
	}

	ages := map[string]time.Duration{"busy": 20 * day, "nightly": 20 * day, "late": day, "longer": 25 * day, "unused": 0}
	exec(t, pool, "ANALYZE idempotency_keys")
	wantFewPages("analyzed", ages)

	exec(t, pool, insert("newest", 5000, "23 hours", "1 second", "30 days"))
	wantFewPages("not in the statistics", map[string]time.Duration{"newest": day})

	exec(t, pool, "DELETE FROM idempotency_keys WHERE source = 'late'")
	wantFewPages("before a vacuum", map[string]time.Duration{"late": 0})

	small := &meteredPool{DB: pool}
	_, err := newAdmin(t, small, "idempotency_keys").OldestKeyAge(t.Context(), "unused")
	if err != nil || small.read.scannedExpiryIndex() {
		t.Errorf("a small source: got %v after the pages %+v, want none of the expiry index", err, small.read)
	}
	var searches int
	requireNoError(t, pool.QueryRow("SELECT count(*) FROM pg_prepared_statements WHERE statement LIKE '%AS first' || '_keys%'").Scan(&searches))
	if searches != 1 {
		t.Errorf("got %d prepared statements for sources of different sizes, want 1", searches)
	}
}

// Each source has a key on every page while it is active. Reading it whole is cheap only if it began late, or soon ended.
func TestOldestKeyOfASourceThatIsSpreadOverTheTable(t *testing.T) {
	t.Parallel()
	for name, expiry := range map[string]string{"with expiry times": "at + interval '720 hours'", "without": "NULL"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pool := newMigratedPool(t)
			exec(t, pool, "ALTER TABLE idempotency_keys SET (autovacuum_enabled = off)",
				`INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at, expires_at)
				SELECT CASE WHEN n >= 20000 AND n % 20 = 0 THEN 'early' WHEN n >= 180000 AND n % 2 = 1 THEN 'late'
					WHEN n BETWEEN 80000 AND 95000 AND n % 10 = 1 THEN 'brief' ELSE 'busy' END,
					md5(n::text), sha256(''), at, `+expiry+`
				FROM generate_series(1, 200000) AS n, LATERAL (SELECT now() - (200000 - n) * interval '8.64 seconds' AS at) AS claim`,
				"ANALYZE idempotency_keys")
			var pages int64
			requireNoError(t, pool.QueryRow("SELECT pg_relation_size('idempotency_keys') / 8192").Scan(&pages))

			for source, want := range map[string]time.Duration{"early": 18 * day, "brief": 12 * day, "late": 2 * day} {
				metered := &meteredPool{DB: pool}
				age, err := newAdmin(t, metered, "idempotency_keys").OldestKeyAge(t.Context(), source)
				if err != nil || age.Round(time.Hour) != want || metered.read.table > pages/3 {
					t.Errorf("%s: got %v and %v after %d pages, want %v after a third of %d", source, age, err, metered.read.table, want, pages)
				}
			}
		})
	}
}

// In Shift JIS, the second byte of the first name is a backslash. Latin-1 has neither name.
func TestOldestKeyInAnotherClientEncoding(t *testing.T) {
	t.Parallel()
	pool := newMigratedPool(t)
	exec(t, pool, `INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at) VALUES ('表', '1', '', now() - interval '48 hours')`)
	for _, encoding := range []string{"SJIS", "LATIN1"} {
		exec(t, pool, "SET client_encoding = "+encoding)
		for source, want := range map[string]time.Duration{"表": 2 * day, "日本": 0} {
			if age, err := newAdmin(t, &meteredPool{DB: pool}, "idempotency_keys").OldestKeyAge(t.Context(), source); err != nil || age.Round(day) != want {
				t.Errorf("%s in %s: got %v and %v, want %v", source, encoding, age, err, want)
			}
		}
	}
}

func TestSearchThatTimesOutReportsHowFarItGot(t *testing.T) {
	t.Parallel()
	pool := newMigratedPool(t)
	start := time.Now().Add(-20 * day).Truncate(time.Second)
	_, err := pool.Exec(`INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at) VALUES ('shop', '1', '', $1)`, start.Add(-time.Second))
	requireNoError(t, err)
	search := func(p *meteredPool) (store.KeyPage, error) {
		return newAdmin(t, p, "idempotency_keys").ListKeys(t.Context(), store.Filter{Before: store.Cursor{Time: start}, Limit: 2})
	}

	page, err := search(&meteredPool{DB: pool, timeouts: []int{2}})
	if err != nil || len(page.Keys) != 1 || !page.SearchedBackTo.Equal(start.Add(-time.Minute)) {
		t.Errorf("second window: got %+v and %v, want the key of the first minute", page, err)
	}

	page, err = search(&meteredPool{DB: pool, isBRINSlow: true, timeouts: []int{2}})
	if err != nil || len(page.Keys) != 1 || page.SearchedBackTo.IsZero() || start.Sub(page.SearchedBackTo) < day {
		t.Errorf("second window of the expiry index: got %+v and %v, want the key, and a day of progress", page, err)
	}

	onlyBRINFinishes := &meteredPool{DB: pool, isBRINSlow: true, timeouts: []int{1}}
	onlyBRINFinishes.wantNewestKey(t, start)

	_, err = search(&meteredPool{DB: pool, isBRINSlow: true, timeouts: []int{1, 2}})
	var timeout *store.SearchTimeoutError
	if !errors.As(err, &timeout) || !strings.Contains(err.Error(), start.UTC().Format(time.RFC3339)) {
		t.Errorf("both indexes: got %v, want a timeout at %v", err, start)
	}
}

func TestBusyDayIsCountedHourByHour(t *testing.T) {
	t.Parallel()
	pool := newMigratedPool(t)
	exec(t, pool, "ALTER TABLE idempotency_keys DROP CONSTRAINT idempotency_keys_pkey", // to save time
		`INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at, completed_at)
		SELECT 'backfill', n, '', now() - interval '5 hours', now() FROM generate_series(1, 500000) AS n`,
		`INSERT INTO idempotency_keys (source, event_id, payload_digest) VALUES ('shop', '1', '')`)

	for _, timeouts := range [][]int{nil, {1}} {
		got, err := newAdmin(t, &meteredPool{DB: pool, timeouts: timeouts}, "idempotency_keys").CountByHour(t.Context())
		requireNoError(t, err)
		keys := map[string]int64{}
		for _, count := range got.Counts {
			keys[count.Source] = count.Keys
		}
		if keys["backfill"] != store.MaxKeysPerHour || keys["shop"] != 1 || len(got.Capped) != 1 {
			t.Errorf("timeouts %v: got %+v, want a lower bound for the burst, and the later key", timeouts, got)
		}
	}
}
