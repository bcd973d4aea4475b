package storetest

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// adminSearchTests check the corner cases of the queries that list keys and failures.
func adminSearchTests() []testCase {
	return []testCase{
		{name: "PagesThroughTies", run: testPagesThroughTies},
		{name: "PagesThroughTiedFailures", run: testPagesThroughTiedFailures},
		{name: "FiltersCompareBytes", run: testFiltersCompareBytes},
		{name: "FilterComponent", run: testFilterComponent},
		{name: "ComponentInLastSource", run: testComponentInLastSource},
		{name: "FilterTimes", run: testFilterTimes},
		{name: "MismatchIsUnresolved", run: testMismatchIsUnresolved},
		{name: "WithoutFailuresTable", run: testWithoutFailuresTable},
		{name: "SetRetentionPrecision", run: testSetRetentionPrecision},
	}
}

// testPagesThroughTies uses claim times that are a microsecond apart. The keys of each time span several pages.
func testPagesThroughTies(f *fixture) {
	var rows []seed
	base := agedKey(store.Key{}, 10*time.Second, day)
	for i := range 18 {
		row := base
		row.key = store.Key{Source: []string{"b", "B", "é"}[i%3], EventID: fmt.Sprintf("evt_%d_x", i)}
		row.claimedAt = base.claimedAt.Add(time.Duration(i%2) * time.Microsecond)
		rows = append(rows, row)
	}
	f.insert(rows...)
	slices.SortFunc(rows, func(a, b seed) int {
		return cmp.Or(b.claimedAt.Compare(a.claimedAt), cmp.Compare(b.key.Source, a.key.Source), cmp.Compare(b.key.EventID, a.key.EventID))
	})

	for _, filter := range []store.Filter{{}, {Source: "b"}, {EventID: "evt_1"}, {EventID: "_x"}, {Source: "é", EventID: "_x"}} {
		var want []store.Key
		for _, row := range rows {
			inSource := filter.Source == "" || filter.Source == row.key.Source
			if inSource && strings.Contains(row.key.EventID, filter.EventID) {
				want = append(want, row.key)
			}
		}
		what := fmt.Sprintf("pages of source %q and ID %q", filter.Source, filter.EventID)
		filter.Limit = 4
		var got []store.Key
		for len(got) <= len(rows) {
			page := f.listKeys(filter)
			got = append(got, keysOf(page)...)
			if len(page) < filter.Limit {
				break
			}
			last := page[len(page)-1]
			filter.Before = store.Cursor{Time: last.ClaimedAt, Key: last.Key}
		}
		wantSlice(f, what, got, want)
	}
}

func testPagesThroughTiedFailures(f *fixture) {
	want := []store.Key{{Source: "b", EventID: "1"}, {Source: "a", EventID: "é"}, {Source: "a", EventID: "e"}, {Source: "a", EventID: "E"}}
	for _, key := range want {
		f.writeFailures(failureOf(key, time.Hour, "failed"))
	}
	f.exec(f.pool, "UPDATE "+failuresTable+" SET last_at = ?", f.timeValue(now().Add(-time.Hour+time.Microsecond)))

	filter := store.Filter{Limit: 1}
	var got []store.Key
	for len(got) <= len(want) {
		page := f.listFailures(filter)
		if len(page) == 0 {
			break
		}
		got = append(got, page[0].Key)
		filter.Before = store.Cursor{Time: page[0].Last, Key: page[0].Key}
	}
	wantSlice(f, "pages", got, want)
}

func (f *fixture) listFailures(filter store.Filter) []store.Failure {
	f.Helper()
	failures, err := f.admin().ListFailures(f.ctx, filter)
	f.noError("ListFailures", err)
	return failures
}

// testFiltersCompareBytes uses event IDs that a collation, LIKE, a numeric comparison or a driver would confuse.
func testFiltersCompareBytes(f *fixture) {
	eventIDs := []string{
		"a_c", "abc", "aBc", "a%c", `a\c`, "a'c", `a"c`, "a?c", "ab ", "a*c", "007", "7", "1e3", "1000",
		"café", "cafe", "cafe\u0301", "CAFÉ", "x😀y", "x😁y", "x\uffffy", "2026-01-02T03:04:05Z", "2026-01-02 03:04:05",
	}
	failed := make([]store.Failure, len(eventIDs))
	for i, id := range eventIDs {
		f.insert(agedKey(f.key(id), 10*time.Second, day))
		failed[i] = failureOf(store.Key{Source: "failed", EventID: id}, time.Hour, "failed")
	}
	f.writeFailures(failed...)
	matching := func(part string) []string {
		return slices.DeleteFunc(slices.Sorted(slices.Values(eventIDs)), func(id string) bool { return !strings.Contains(id, part) })
	}

	for _, part := range []string{"a_", "_", "%", `\`, "'", `"`, "?", "*", "ab", "ab ", "B", "7", "07", "1e3", "é", "É", "cafe", "x", "😀", "2026-01-02"} {
		var got []string
		for _, key := range f.listKeys(store.Filter{EventID: part, Since: now().Add(-time.Minute), Limit: 100}) {
			got = append(got, key.Key.EventID)
		}
		slices.Sort(got)
		wantSlice(f, "keys for "+part, got, matching(part))

		got = nil
		for _, failure := range f.listFailures(store.Filter{EventID: part, Limit: 100}) {
			got = append(got, failure.Key.EventID)
		}
		slices.Sort(got)
		wantSlice(f, "failures for "+part, got, matching(part))
	}

	for _, source := range []string{"SOURCE", "source ", "sourc", "sourc_"} {
		wantSlice(f, "keys of the source "+source, keysOf(f.listKeys(store.Filter{Source: source, Limit: 1})), nil)
	}
	for _, id := range []string{"ab", "ABC", "07", "caf\xe9"} {
		sources, err := f.admin().SourcesOf(f.ctx, id, nil)
		f.noError("SourcesOf", err)
		wantSlice(f, "sources of "+id, sources, nil)
		f.wantFailures("failures of "+id, f.findFailures(store.Key{EventID: id}))
	}
	wantSlice(f, "keys for invalid UTF-8", keysOf(f.listKeys(store.Filter{EventID: "\xfe\xff", Limit: 1})), nil)
}

func testFilterComponent(f *fixture) {
	matching := []string{"POST /orders \"ann\" \"é_1\"", "a é_1 b", "topic é_1", "é_1", "é_1 4711"}
	others := []string{"é_12", "é_12 4711", "topic é_12", "topic xé_1", "É_1 4711", "e_1 4711", "éx1 4711"}
	for _, id := range slices.Concat(matching, others) {
		f.insert(agedKey(f.key(id), 10*time.Second, day))
		f.writeFailures(failureOf(store.Key{Source: "failed", EventID: id}, time.Hour, "failed"))
	}
	// With an EventID, ListKeys searches by time instead of by key.
	for _, filter := range []store.Filter{{}, {Source: f.source}, {EventID: "_1"}} {
		filter.Component = "é_1"
		filter.Limit = 100
		var got []string
		for _, key := range f.listKeys(filter) {
			got = append(got, key.Key.EventID)
		}
		slices.Sort(got)
		wantSlice(f, fmt.Sprintf("keys for %+v", filter), got, matching)
	}

	var got []string
	for _, failure := range f.listFailures(store.Filter{Component: "é_1", Limit: 100}) {
		got = append(got, failure.Key.EventID)
	}
	slices.Sort(got)
	wantSlice(f, "failures", got, matching)
}

// testComponentInLastSource searches for a key whose source Admin.Sources omits.
func testComponentInLastSource(f *fixture) {
	rows := make([]seed, store.MaxSources+1)
	for i := range rows {
		rows[i] = agedKey(store.Key{Source: fmt.Sprintf("s%04d", i), EventID: fmt.Sprint("topic ", i)}, 10*time.Second, day)
	}
	f.insert(rows...)
	found := f.listKeys(store.Filter{Component: strconv.Itoa(store.MaxSources), Limit: 1})
	wantSlice(f, "keys", keysOf(found), []store.Key{rows[store.MaxSources].key})
}

func testFilterTimes(f *fixture) {
	row := agedKey(f.key("event"), 10*time.Second, day)
	f.insert(row)
	east := time.FixedZone("east", 9*3600)
	west := time.FixedZone("west", -8*3600)
	next := row.claimedAt.Add(time.Microsecond)
	for name, test := range map[string]struct {
		filter store.Filter
		want   int
	}{
		"since the claim":          {filter: store.Filter{Since: row.claimedAt.In(east)}, want: 1},
		"since just after it":      {filter: store.Filter{Since: next.In(west)}, want: 0},
		"before the claim":         {filter: store.Filter{Before: store.Cursor{Time: row.claimedAt.In(east)}}, want: 0},
		"before just after it":     {filter: store.Filter{Before: store.Cursor{Time: next.In(west)}}, want: 1},
		"since centuries ago":      {filter: store.Filter{Since: next.AddDate(-290, 0, 0)}, want: 1},
		"before a time years away": {filter: store.Filter{Before: store.Cursor{Time: next.AddDate(100, 0, 0)}}, want: 1},
	} {
		test.filter.Limit = 2
		wantEqual(f, name, len(f.listKeys(test.filter)), test.want)
		test.filter.Source = f.source
		wantEqual(f, name+" in the source", len(f.listKeys(test.filter)), test.want)
	}
	wantEqual(f, "keys for a limit of zero", len(f.listKeys(store.Filter{})), 0)
}

func testMismatchIsUnresolved(f *fixture) {
	afterClaim := failureOf(f.key("after the claim"), time.Hour, store.MismatchReason)
	beforeClaim := failureOf(f.key("before the claim"), 5*time.Hour, store.MismatchReason)
	f.writeFailures(afterClaim, beforeClaim)
	f.insert(agedKey(afterClaim.Key, 3*time.Hour, day), agedKey(beforeClaim.Key, 3*time.Hour, day))
	f.wantFailures("ListFailures", f.listFailures(store.Filter{Limit: 10}), afterClaim)
}

// testWithoutFailuresTable covers a database on which the migration for that table has not run yet.
func testWithoutFailuresTable(f *fixture) {
	key := f.key("event")
	f.deliver(key)
	f.exec(f.pool, "DROP TABLE "+failuresTable)

	wantSlice(f, "ListKeys", keysOf(f.listKeys(store.Filter{Limit: 1})), []store.Key{key})
	f.wantFailures("FindFailures", f.findFailures(key))
	_, err := f.admin().ListFailures(f.ctx, store.Filter{Limit: 1})
	f.wantError("ListFailures", err, store.ErrFailuresInaccessible)
	f.wantError("ListFailures", err, store.ErrSchema)
	wantEqual(f, "the finding schema", severityOf(f.health(f.admin(), policy(nil)), "schema"), "")
}

// testSetRetentionPrecision has fractions that carry into the seconds, and that round up to the next one.
func testSetRetentionPrecision(f *fixture) {
	const retention = 30*day + 2*time.Microsecond
	fractions := []int{0, 1, 499_999, 999_500, 999_999}
	for _, fraction := range fractions {
		row := agedKey(f.key(strconv.Itoa(fraction)), time.Hour, day)
		row.claimedAt = row.claimedAt.Add(time.Duration(fraction) * time.Microsecond)
		f.insert(row)
	}
	if f.store.HasRowLocks() { // The batch must neither wait for this key nor change it.
		f.hold(f.key("2 in flight"))
	}
	for _, want := range []int{len(fractions), 0} {
		got, err := f.admin().SetRetention(f.ctx, store.RetentionParams{Source: f.source, Limit: 10, Retention: retention})
		f.noError("SetRetention", err)
		wantEqual(f, "Changed", got.Changed, int64(want))
	}
	for _, fraction := range fractions {
		record := f.mustGet(f.key(strconv.Itoa(fraction)))
		f.wantTime("ExpiresAt", *record.ExpiresAt, record.ClaimedAt.Add(retention))
	}
}
