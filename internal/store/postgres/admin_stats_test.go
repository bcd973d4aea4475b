package postgres_test

import (
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Stats reads a fixed number of pages and no responses, regardless of the table's size.
func TestStatsReadsBoundedSample(t *testing.T) {
	t.Parallel()
	pool, _ := newDatabase(t, "ENCODING 'UTF8'")
	exec(t, pool, strings.ReplaceAll(validTable, "S.keys", "keys"), `ALTER TABLE keys ALTER response_raw SET STORAGE EXTERNAL`,
		`INSERT INTO keys (source, event_id, payload_digest, response_status, response_raw)
		SELECT 's' || n % 3, n::text, '\x00', 200, CASE WHEN n % 100 = 0 THEN decode(repeat('00', 8000), 'hex') END FROM generate_series(1, 60000) AS n`)
	tx, err := pool.BeginTx(t.Context(), nil)
	requireNoError(t, err)
	defer func() { _ = tx.Rollback() }()
	fetched := func() (keys, responses int64) {
		requireNoError(t, tx.QueryRow(`SELECT pg_stat_get_xact_blocks_fetched(oid), pg_stat_get_xact_blocks_fetched(reltoastrelid)
			FROM pg_class WHERE oid = 'keys'::regclass`).Scan(&keys, &responses))
		return keys, responses
	}

	const pages = 50
	keysBefore, responsesBefore := fetched()
	sample, err := newAdmin(t, tx, "keys").Stats(t.Context(), store.StatsParams{MaxPages: pages})
	requireNoError(t, err)
	keys, responses := fetched()
	// The standard deviation is 7 pages, and the limit is eight times that.
	read := keys - keysBefore
	if read == 0 || read > pages+56 || responses != responsesBefore {
		t.Errorf("got %d pages of keys and %d of responses, want about %d and 0", read, responses-responsesBefore, pages)
	}
	if sample.Exact || sample.Keys < 10_000 || sample.Keys > 200_000 || len(sample.Sources) != 3 {
		t.Errorf("got %+v, want an estimate of 60,000 keys in 3 sources", sample)
	}
}
