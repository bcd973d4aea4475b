package doctor_test

import (
	"fmt"
	"testing"

	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// keysPerDay makes 3 million keys in a retention of 30 days.
const keysPerDay = 100_000

// BenchmarkInspect measures an inspection of a large table, without retry horizons and with those of all seven sources. Run it
// with -benchtime 5x.
func BenchmarkInspect(b *testing.B) {
	for _, view := range testdb.All(b) {
		table := newLargeTable(view)
		table.addDays(30, 0)
		table.analyze()
		table.measure(b, "new")
		testsql.Exec(view, table.dsn, "DROP TABLE idempotency_keys")

		// New keys reuse the pages of deleted ones. VACUUM has not yet run after the last deletion.
		table = newLargeTable(view)
		table.addDays(60, 30)
		for daysAgo := 30; daysAgo > 0; daysAgo -= 6 {
			table.addDays(daysAgo, daysAgo-6)
			table.analyze()
			table.deleteKeys("expires_at < " + table.daysAgo(fmt.Sprint(daysAgo-6)))
		}
		table.measure(b, "aged")

		for range 3 {
			table.addDay("'late'", 1)
		}
		table.analyze()
		table.measure(b, "late source")

		table.deleteKeys("source = 'github' AND claimed_at < " + table.daysAgo("1"))
		table.measure(b, "deleted early")

		table.analyze()
		table.measure(b, "vacuumed")
	}
}

// regularSources is an expression for the source of a day's nth key. "stripe" and "github" are busy, "nightly" has half
// of the keys in the last six hours, "longer" has a retention of 90 days, and "rare" has one key per day.
const regularSources = `CASE WHEN n = 0 THEN 'rare' WHEN n % 100 = 1 THEN 'longer' WHEN n >= 75000 AND n % 2 = 0 THEN 'nightly'
	WHEN n % 3 = 0 THEN 'github' ELSE 'stripe' END`

type largeTable struct {
	t   testing.TB
	dsn string
}

func newLargeTable(t testing.TB) largeTable {
	t.Helper()
	table := largeTable{t: t, dsn: testdb.Of(t).DSN(t)}
	testsql.Exec(t, table.dsn, `CREATE TABLE digits (d integer); INSERT INTO digits VALUES (0), (1), (2), (3), (4), (5), (6), (7), (8), (9);
		CREATE TABLE numbers AS SELECT a.d + 10 * b.d + 100 * c.d + 1000 * d.d + 10000 * e.d AS n
		FROM digits a, digits b, digits c, digits d, digits e ORDER BY 1`)
	return table
}

func (l largeTable) choose(postgres, mysql, sqlite string) string {
	return map[string]string{"postgres": postgres, "mysql": mysql, "sqlite": sqlite}[testdb.Of(l.t).Name]
}

// daysAgo returns an expression for a time, given one for a number of days.
func (l largeTable) daysAgo(days string) string {
	return l.choose(
		"now() - interval '1 day' * ("+days+")",
		"UTC_TIMESTAMP(6) - INTERVAL 86400000000 * ("+days+") MICROSECOND",
		"strftime('%Y-%m-%d %H:%M:%f000', julianday('now') - ("+days+"))",
	)
}

func (l largeTable) addDays(fromDaysAgo, toDaysAgo int) {
	for daysAgo := fromDaysAgo; daysAgo > toDaysAgo; daysAgo-- {
		l.addDay(regularSources, daysAgo)
	}
}

// addDay inserts keysPerDay keys with random IDs. source is an expression.
func (l largeTable) addDay(source string, daysAgo int) {
	age := fmt.Sprintf("%d - n * %f", daysAgo, 1.0/keysPerDay)
	retention := "CASE " + source + " WHEN 'longer' THEN 90 ELSE 30 END"
	id := l.choose("md5(random()::text)", "MD5(UUID())", "hex(randomblob(16))")
	digest := l.choose("sha256('')", "UNHEX(SHA2('', 256))", "zeroblob(32)")
	testsql.Exec(l.t, l.dsn, fmt.Sprintf(`INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at, completed_at, expires_at)
		SELECT %[1]s, %[2]s, %[3]s, %[4]s, %[4]s, %[5]s FROM numbers`, source, id, digest, l.daysAgo(age), l.daysAgo(age+" - "+retention)))
}

func (l largeTable) deleteKeys(condition string) {
	testsql.Exec(l.t, l.dsn, "DELETE FROM idempotency_keys WHERE "+condition)
}

func (l largeTable) analyze() {
	testsql.Exec(l.t, l.dsn, l.choose("VACUUM ANALYZE idempotency_keys", "ANALYZE TABLE idempotency_keys", ""))
}

func (l largeTable) measure(b *testing.B, state string) {
	b.Helper()
	for _, sources := range [][]string{nil, {"stripe", "github", "nightly", "longer", "rare", "late", "unused"}} {
		db := openWithHorizons(l.t, l.dsn, sources...)
		b.Run(fmt.Sprintf("%s/%s/%d horizons", db.Name(), state, len(sources)), func(b *testing.B) {
			for b.Loop() {
				report, err := doctor.Inspect(b.Context(), db)
				if err != nil {
					b.Fatal(err)
				}
				for _, key := range report.OldestKeys {
					if key.Problem != "" {
						b.Errorf("%s was not checked: %s", key.Source, key.Problem)
					}
				}
			}
		})
	}
}
