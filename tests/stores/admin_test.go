package stores_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// adminParameters are the DSN parameters, by backend, that change how times, text or statements reach the database.
var adminParameters = map[string][]string{
	"mysql": {
		"parseTime=false",
		"loc=Asia%2FTokyo&time_zone='-08:00'",
		"interpolateParams=true&clientFoundRows=true",
		"charset=latin1",
		"sql_mode='ANSI,NO_BACKSLASH_ESCAPES,ONLY_FULL_GROUP_BY,TRADITIONAL'&sql_safe_updates=1",
	},
	"sqlite file":             {"_loc=Asia/Tokyo&_txlock=immediate&_cslike=false"},
	"sqlite file without cgo": {"_time_format=sqlite&_texttotime=1&_txlock=immediate"},
}

func TestAdminWithDriverSettings(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		checkOperatorQueries(t, db)
		for _, parameters := range adminParameters[b.name] {
			t.Run(parameters, func(t *testing.T) {
				_, dsn := b.open(t)
				checkOperatorQueries(t, b.connect(t, dsn+"&"+parameters, idempotency.Config{}))
			})
		}
	})
}

// The default schema has a table of the same name, with a key that the queries must not see.
func TestAdminOnTableInAnotherSchema(t *testing.T) {
	forEachBackend(t, sharedBackends, func(t *testing.T, b backend) {
		decoy, dsn := b.open(t)
		_, err := idempotency.Do(decoy, "decoy", "event", nil, createOrder("event"))
		requireNoError(t, err)

		otherDSN := b.dsn(t)
		other := b.connect(t, otherDSN, idempotency.Config{})
		otherPool, err := other.DB()
		requireNoError(t, err)
		requireNoError(t, migrations.Up(t.Context(), otherPool))

		schema := "other"
		if b.name == "mysql" {
			requireNoError(t, other.Raw("SELECT DATABASE()").Scan(&schema).Error)
		}
		db := b.connect(t, dsn, idempotency.Config{Table: schema + ".idempotency_keys"})
		if b.name != "mysql" {
			pool, err := db.DB()
			requireNoError(t, err)
			pool.SetMaxOpenConns(1) // ATTACH applies to one connection.
			file, _, _ := strings.Cut(strings.TrimPrefix(otherDSN, "file:"), "?")
			requireNoError(t, db.Exec("ATTACH DATABASE ? AS other", file).Error)
		}
		checkOperatorQueries(t, db)
	})
}

// checkOperatorQueries runs the operator queries on a keys table that starts empty and receives two events.
func checkOperatorQueries(t *testing.T, db *gorm.DB) {
	t.Helper()
	const source = "café"
	const retention = 90 * 24 * time.Hour
	ctx := t.Context()
	target, err := triage.Of(db)
	requireNoError(t, err)
	admin := target.Admin

	eventIDs := []string{"2026-01-02T03:04:05Z", `évt_😀\`}
	for _, id := range eventIDs {
		_, err := idempotency.Do(db, source, id, nil, func(*gorm.DB) error { return nil })
		requireNoError(t, err)
	}
	newest, err := idempotency.Lookup(ctx, db, source, eventIDs[1])
	requireNoError(t, err)

	for _, filter := range []store.Filter{{}, {Source: source}, {EventID: "évt"}, {EventID: `😀\`}, {Since: newest.ClaimedAt.Local()}} {
		filter.Limit = 1
		page, err := admin.ListKeys(ctx, filter)
		requireNoError(t, err)
		if len(page.Keys) != 1 || page.Keys[0].Key.EventID != eventIDs[1] || !page.Keys[0].ClaimedAt.Equal(newest.ClaimedAt) {
			t.Errorf("%+v: got %+v, want the key claimed at %v", filter, page, newest.ClaimedAt)
		}
	}
	cursor := store.Cursor{Time: newest.ClaimedAt, Key: store.Key{Source: source, EventID: eventIDs[1]}}
	page, err := admin.ListKeys(ctx, store.Filter{Before: cursor, Limit: 10})
	requireNoError(t, err)
	if len(page.Keys) != 1 || page.Keys[0].Key.EventID != eventIDs[0] {
		t.Errorf("got the second page %+v, want %q", page, eventIDs[0])
	}

	sources, err := admin.SourcesOf(ctx, eventIDs[1], nil)
	requireNoError(t, err)
	if !slices.Equal(sources, []string{source}) {
		t.Errorf("got the sources %q, want %q", sources, source)
	}
	_, err = admin.ListFailures(ctx, store.Filter{Source: source, EventID: "é", Before: cursor, Limit: 1})
	requireNoError(t, err)

	hours, err := admin.CountByHour(ctx)
	requireNoError(t, err)
	if len(hours.Counts) == 0 || !hours.Counts[len(hours.Counts)-1].Hour.Equal(newest.ClaimedAt.Truncate(time.Hour)) {
		t.Errorf("got %+v, want the hour of %v last", hours, newest.ClaimedAt)
	}

	result, err := admin.SetRetention(ctx, store.RetentionParams{Source: source, Limit: 10, Retention: retention})
	requireNoError(t, err)
	if want := (store.RetentionResult{Changed: 2, LastEventID: eventIDs[1]}); result != want {
		t.Errorf("got %+v, want %+v", result, want)
	}

	stats, err := admin.Stats(ctx, store.StatsParams{MaxPages: 100, Retention: target.Retention})
	requireNoError(t, err)
	if len(stats.Sources) != 1 || !stats.Exact {
		t.Fatalf("got %+v, want exact counts for one source", stats)
	}
	if got := stats.Sources[0]; got.Source != source || got.LastDay != 2 || got.LongestRetention != retention || !got.Newest.Equal(newest.ClaimedAt) {
		t.Errorf("got %+v, want 2 recent keys that are kept for %v", got, retention)
	}

	report, err := admin.Health(ctx, target.Retention)
	requireNoError(t, err)
	isAboutTable := func(finding store.Finding) bool { return finding.Check == "schema" || finding.Check == "missing-index" }
	if report.Keys != 2 || slices.ContainsFunc(report.Findings, isAboutTable) {
		t.Errorf("got %+v, want a healthy table with 2 keys", report)
	}
}
