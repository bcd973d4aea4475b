package postgres_test

import (
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// A larger table does not take longer: of its pages only so many are read, and none of the answers.
func TestStatsReadsBoundedSample(t *testing.T) {
	t.Parallel()
	pool, _ := newDatabase(t, "ENCODING 'UTF8'")
	exec(t, pool, strings.ReplaceAll(validTable, "S.keys", "keys"), `ALTER TABLE keys ALTER response_raw SET STORAGE EXTERNAL`,
		`INSERT INTO keys (source, event_id, payload_digest, response_status, response_raw)
		SELECT 's' || n % 3, n::text, '\x00', 200, CASE WHEN n % 100 = 0 THEN decode(repeat('00', 8000), 'hex') END FROM generate_series(1, 60000) AS n`)
	tx, err := pool.BeginTx(t.Context(), nil)
	requireNoError(t, err)
	defer func() { _ = tx.Rollback() }()
	fetched := func() (keys, answers int64) {
		requireNoError(t, tx.QueryRow(`SELECT pg_stat_get_xact_blocks_fetched(oid), pg_stat_get_xact_blocks_fetched(reltoastrelid)
			FROM pg_class WHERE oid = 'keys'::regclass`).Scan(&keys, &answers))
		return keys, answers
	}

	const pages = 50
	keysBefore, answersBefore := fetched()
	sample, err := newAdmin(t, tx, "keys").Stats(t.Context(), store.StatsParams{MaxPages: pages})
	requireNoError(t, err)
	keys, answers := fetched()
	// Give or take 7: eight times that is no bad luck any more.
	if read := keys - keysBefore; read == 0 || read > pages+56 || answers != answersBefore {
		t.Errorf("%d pages were read, want about %d, and %d of answers", read, pages, answers-answersBefore)
	}
	if sample.Exact || sample.Keys < 10_000 || sample.Keys > 200_000 || len(sample.Sources) != 3 {
		t.Errorf("60,000 keys of 3 sources are estimated as %+v", sample)
	}
}
