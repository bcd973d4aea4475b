package sqlbase

import (
	"context"
	"database/sql"
	"errors"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

const (
	// MaxPrefixMatches is how many keys a search of the primary key reads. That index is not ordered by time, so they
	// must all be read and sorted.
	MaxPrefixMatches = 5000

	// bodyPrefixBytes is the length of store.KeySummary.BodyPrefix.
	bodyPrefixBytes = 240
)

// searchWindows are the sizes, in keys, of the successive windows of searchNewest. The first is small, because most
// searches fill their page from it.
var searchWindows = []int{2_000, 18_000, 80_000}

// ListKeys implements store.Admin. The table has indexes on the key and on the claim time, but none for substrings.
func (a Admin) ListKeys(ctx context.Context, filter store.Filter) (store.KeyPage, error) {
	return a.SearchKeys(ctx, filter, searchWindows)
}

// SearchKeys is ListKeys with the given sizes of search windows.
func (a Admin) SearchKeys(ctx context.Context, filter store.Filter, windows []int) (store.KeyPage, error) {
	if filter.Limit <= 0 {
		return store.KeyPage{}, nil
	}
	return ReadBounded(ctx, a, func(r Reader) (store.KeyPage, error) {
		if filter.MatchesAllKeys() {
			return r.searchNewest(filter, []int{filter.Limit})
		}
		byTime := func(filter store.Filter) (store.KeyPage, error) { return r.searchNewest(filter, windows) }
		byPrefix := func(filter store.Filter) ([]store.KeySummary, error) {
			keys, _, err := r.searchPrimaryKey(filter, filter.EventID)
			return keys, err
		}
		if filter.Source != "" || filter.EventID == "" { // A small source can be read in full.
			keys, conclusive, err := r.searchPrimaryKey(filter, "")
			if err != nil || conclusive {
				return store.KeyPage{Keys: keys}, err
			}
		}
		if filter.EventID == "" {
			return byTime(filter)
		}
		return store.SearchByID(filter, byTime, byPrefix)
	})
}

// searchPrimaryKey applies a filter to the keys of any age that have a prefix. Its result is empty and inconclusive if it
// would have to read too many keys.
func (r Reader) searchPrimaryKey(filter store.Filter, prefix string) (keys []store.KeySummary, conclusive bool, err error) {
	sources := []string{filter.Source}
	if filter.Source == "" {
		sources, err = r.ListSources()
	}
	if err != nil {
		return nil, false, err
	}
	if len(sources) == 0 {
		return nil, true, nil
	}
	if prefix == "" && len(sources) == store.MaxSources {
		return nil, false, nil // Only the search by time covers the remaining sources.
	}

	near := isAmong("source", sources).and(eventIDStartsWith(prefix))
	count, err := r.countUpTo(ForcePrimaryKey, near, MaxPrefixMatches+1)
	if err != nil || count > MaxPrefixMatches {
		return nil, false, err
	}
	keys, err = r.searchAmong(near, filter)
	return keys, true, err
}

// searchAmong applies a filter to a small range of the primary key.
func (r Reader) searchAmong(near Condition, filter store.Filter) ([]store.KeySummary, error) {
	// The inner LIMIT keeps the planner from merging the queries, and allows for keys that are claimed after the count.
	nearKeys := "SELECT source, event_id, claimed_at FROM " + r.Keys.Name + ForcePrimaryKey + " WHERE " + near.SQL + " LIMIT ?"
	where := withinTimes("claimed_at", filter).and(eventIDContains(filter.EventID)).and(r.hasComponent(filter))
	return r.summarize(filter, Query{
		Operation: "search by key",
		SQL:       "SELECT source, event_id FROM (" + nearKeys + ") AS near WHERE " + where.SQL + newestFirst("claimed_at") + " LIMIT ?",
		Args:      slices.Concat(near.ArgsWith(2*MaxPrefixMatches), where.ArgsWith(filter.Limit)),
	})
}

// searchNewest reads windows of the given sizes, newest first, until the page is full. A window includes every key
// that shares its oldest claim time, so a search can continue before that time.
//
// Even a search without a filter needs a window. Otherwise SQLite sorts the whole table, because its index on the claim
// time does not order keys with equal times.
func (r Reader) searchNewest(filter store.Filter, windows []int) (store.KeyPage, error) {
	var keys []store.KeySummary
	var searchedBackTo time.Time
	remaining := filter
	for _, size := range windows {
		oldest, err := r.timeAtOffset("claimed_at", descending, withinTimes("claimed_at", remaining), size)
		if err != nil {
			return store.KeyPage{}, err
		}
		searchedBackTo = oldest.time() // It is zero if the window reaches the oldest key.
		found, err := r.searchWindow(remaining, since("claimed_at", searchedBackTo))
		if err != nil {
			return store.KeyPage{}, err
		}
		keys = append(keys, found...)
		if len(keys) == filter.Limit {
			return store.KeyPage{Keys: keys, SearchedBackTo: keys[len(keys)-1].ClaimedAt}, nil
		}
		if searchedBackTo.IsZero() {
			break
		}
		remaining.Before = store.Cursor{Time: searchedBackTo}
		remaining.Limit = filter.Limit - len(keys)
	}
	return store.KeyPage{Keys: keys, SearchedBackTo: searchedBackTo}, nil
}

// searchWindow uses the index on the claim time, and matches the event ID as a substring.
func (r Reader) searchWindow(filter store.Filter, window Condition) ([]store.KeySummary, error) {
	// The window comes first, so that SQLite uses it to bound the index scan.
	where := window.and(withinTimes("claimed_at", filter)).and(unindexedSourceIs(filter.Source))
	where = where.and(eventIDContains(filter.EventID)).and(r.hasComponent(filter))
	return r.summarize(filter, Query{
		Operation: "search by time",
		SQL:       "SELECT source, event_id FROM " + r.Keys.Name + " WHERE " + where.SQL + newestFirst("claimed_at") + " LIMIT ?",
		Args:      where.ArgsWith(filter.Limit),
	})
}

// withinTimes matches the rows between a filter's cursor and its earliest time.
func withinTimes(column string, filter store.Filter) Condition {
	return afterCursor(column, filter.Before).and(since(column, filter.Since))
}

// summarize returns the summaries of the keys that a query selects, newest first. Only their rows are read in full: on
// MySQL, the search itself needs only an index.
func (r Reader) summarize(filter store.Filter, chosen Query) ([]store.KeySummary, error) {
	body := "COALESCE(" + r.Syntax.ByteLength("k.response_raw") + ", 0), substr(k.response_raw, 1, " + strconv.Itoa(bodyPrefixBytes) + ")"
	if filter.OmitBodies {
		body = "0, NULL"
	}
	query := chosen
	query.SQL = "SELECT k.source, k.event_id, " + selectTime("k.claimed_at") + ", k.completed_at IS NOT NULL, k.response_status, " + body +
		" FROM (" + chosen.SQL + ") AS chosen CROSS JOIN " + r.Keys.Name + " AS k" + ForcePrimaryKey +
		" ON k.source = chosen.source AND k.event_id = chosen.event_id ORDER BY k.claimed_at DESC, k.source DESC, k.event_id DESC"
	return collectRows(r, query, scanSummary)
}

func scanSummary(rows *sql.Rows) (store.KeySummary, error) {
	var key store.KeySummary
	var claimedAt storedTime
	err := rows.Scan(&key.Key.Source, &key.Key.EventID, &claimedAt, &key.Complete, &key.Status, &key.BodySize, &key.BodyPrefix)
	key.ClaimedAt = claimedAt.time()
	return key, err
}

// maxFailedSources is how many sources FindFailures returns for one event ID.
const maxFailedSources = 100

// ListFailures implements store.Admin.
func (a Admin) ListFailures(ctx context.Context, filter store.Filter) ([]store.Failure, error) {
	where := withinTimes("last_at", filter).and(unindexedSourceIs(filter.Source)).and(eventIDContains(filter.EventID))
	return a.queryFailures(ctx, where.and(a.hasComponent(filter)), max(filter.Limit, 0))
}

// FindFailures implements store.Admin.
func (a Admin) FindFailures(ctx context.Context, key store.Key) ([]store.Failure, error) {
	where := holds("event_id =", key.EventID)
	if key.Source != "" {
		where = where.and(holds("source =", key.Source))
	}
	failures, err := a.queryFailures(ctx, where, maxFailedSources)
	if errors.Is(err, store.ErrFailuresInaccessible) {
		return nil, nil
	}
	return failures, err
}

// CountFailures implements store.Admin.
func (a Admin) CountFailures(ctx context.Context, from time.Time) ([]store.FailureCount, error) {
	const microsPerHour = "3600000000"
	elapsed := "(" + a.Syntax.Micros("last_at") + " - " + strconv.FormatInt(from.UnixMicro(), 10) + ")"
	hour := "CASE WHEN " + elapsed + " >= 0 THEN ROUND((" + elapsed + " - " + elapsed + " % " + microsPerHour + ") / " + microsPerHour + ") ELSE -1 END"
	query := Query{
		Operation: "count failed events",
		SQL: "SELECT source, " + hour + " AS failed_in, COUNT(*), " + selectTime("MIN(first_at)") +
			" FROM " + a.FailuresTable + " AS f WHERE " + IsUnresolved(a.Keys.Name) + " GROUP BY source, failed_in",
	}
	scan := func(rows *sql.Rows) (count store.FailureCount, err error) {
		var oldest storedTime
		err = rows.Scan(&count.Source, &count.Hour, &count.Count, &oldest)
		count.Oldest = oldest.time()
		return count, err
	}
	counts, err := ReadBounded(ctx, a, func(r Reader) ([]store.FailureCount, error) { return collectRows(r, query, scan) })
	return counts, a.markInaccessible(err)
}

// markInaccessible is for the error of a query of the failures table.
func (a Admin) markInaccessible(err error) error {
	if err != nil && a.Store.IsTableInaccessible(err) {
		return store.Mark(err, store.ErrFailuresInaccessible)
	}
	return err
}

// DeleteFailures implements store.Admin. Each failure of an event increments times.
func (a Admin) DeleteFailures(ctx context.Context, failures []store.Failure) (deleted int64, err error) {
	const isVersion = "source = ? AND event_id = ? AND times = ?"
	statement := "DELETE FROM " + a.FailuresTable + " WHERE " + isVersion + strings.Repeat(" OR "+isVersion, len(failures)-1)
	var args []any
	for _, failure := range failures {
		args = append(args, failure.Key.Source, failure.Key.EventID, failure.Times)
	}
	err = a.Store.RunInTx(ctx, a.DB.Statement.ConnPool, store.ReadWrite, func(tx gorm.ConnPool) (err error) {
		deleted, err = store.Executor{Conn: gormconn.Unwrap(tx), Logger: logger.Discard}.Exec(ctx, statement, args...)
		return err
	})
	if err != nil {
		return 0, a.Keys.WrapError("dismiss failed events", err)
	}
	return deleted, nil
}

// queryFailures may read the whole failures table, whose size is limited.
func (a Admin) queryFailures(ctx context.Context, where Condition, limit int) ([]store.Failure, error) {
	query := Query{
		Operation: "list failed events",
		SQL: "SELECT source, event_id, times, " + selectTime("first_at") + ", " + selectTime("last_at") + ", reason" +
			" FROM " + a.FailuresTable + " AS f WHERE " + where.SQL + " AND " + IsUnresolved(a.Keys.Name) + newestFirst("last_at") + " LIMIT ?",
		Args: where.ArgsWith(limit),
	}
	failures, err := ReadBounded(ctx, a, func(r Reader) ([]store.Failure, error) { return collectRows(r, query, scanFailure) })
	return failures, a.markInaccessible(err)
}

func scanFailure(rows *sql.Rows) (store.Failure, error) {
	var failure store.Failure
	var first, last storedTime
	err := rows.Scan(&failure.Key.Source, &failure.Key.EventID, &failure.Times, &first, &last, &failure.Reason)
	failure.First = first.time()
	failure.Last = last.time()
	return failure, err
}

// Sources implements store.Admin.
func (a Admin) Sources(ctx context.Context) ([]string, error) {
	return ReadBounded(ctx, a, Reader.ListSources)
}

// ListSources returns the first store.MaxSources sources that have keys, sorted.
func (r Reader) ListSources() ([]string, error) {
	query := Query{Operation: "list the sources", SQL: r.Syntax.SourcesQuery(r.Keys.Name), Args: []any{store.MaxSources}}
	return collectRows(r, query, scanString)
}

// FindSources returns the sorted sources that have an event ID. It checks the result of ListSources and the sources in
// known.
func (r Reader) FindSources(eventID string, known []string) ([]string, error) {
	stored, err := r.ListSources()
	if err != nil {
		return nil, err
	}
	return r.FindSourcesAmong(eventID, slices.Concat(stored, known))
}

// FindSourcesAmong returns the candidate sources that have an event ID, sorted.
func (r Reader) FindSourcesAmong(eventID string, candidates []string) ([]string, error) {
	if len(candidates) == 0 {
		return nil, nil
	}
	where := isAmong("source", candidates).and(holds("event_id =", eventID))
	query := Query{
		Operation: "find the sources of an event",
		SQL:       "SELECT source FROM " + r.Keys.Name + ForcePrimaryKey + " WHERE " + where.SQL + " ORDER BY source",
		Args:      where.args,
	}
	return collectRows(r, query, scanString)
}

// unindexedSource is the source, as an expression that no index can serve. It makes a query use the index on a time
// column. Otherwise the planner might read a whole source through the primary key.
const unindexedSource = "substr(source, 1)"

// anyRow matches every row.
var anyRow = Condition{SQL: "TRUE"}

// holds returns a condition that compares an expression with a value, as in holds("event_id >=", id).
func holds(expressionAndOperator string, value any) Condition {
	return Condition{SQL: expressionAndOperator + " ?", args: []any{value}}
}

// isAmong matches the rows whose column equals one of the values. values must not be empty.
func isAmong(column string, values []string) Condition {
	among := Condition{SQL: column + " IN (?" + strings.Repeat(", ?", len(values)-1) + ")"}
	for _, value := range values {
		among.args = append(among.args, value)
	}
	return among
}

// eventIDContains compares bytes. Unlike LIKE, it has no wildcards and does not ignore case on SQLite.
func eventIDContains(part string) Condition {
	if part == "" {
		return anyRow
	}
	return Condition{SQL: "instr(event_id, ?) > 0", args: []any{part}}
}

// hasComponent is the condition for filter.Component.
func (a Admin) hasComponent(filter store.Filter) Condition {
	if filter.Component == "" {
		return anyRow
	}
	padded := a.Syntax.Concat("' '", `replace(event_id, '"', ' ')`, "' '")
	return Condition{SQL: "instr(" + padded + ", ?) > 0", args: []any{filter.PaddedComponent()}}
}

// eventIDStartsWith selects a range of the primary key.
func eventIDStartsWith(prefix string) Condition {
	if prefix == "" {
		return anyRow
	}
	return holds("event_id >=", prefix).and(holds("event_id <=", prefix+string(utf8.MaxRune)))
}

// unindexedSourceIs matches every row if source is empty.
func unindexedSourceIs(source string) Condition {
	if source == "" {
		return anyRow
	}
	return holds(unindexedSource+" =", source)
}

// since matches every row if the time is zero.
func since(column string, earliest time.Time) Condition {
	if earliest.IsZero() {
		return anyRow
	}
	return holds(column+" >=", formatTime(earliest))
}

// afterCursor matches the rows that follow a cursor, in the order of newestFirst.
func afterCursor(column string, cursor store.Cursor) Condition {
	at := formatTime(cursor.Time)
	switch {
	case cursor.IsZero():
		return anyRow
	case cursor.Key == store.Key{}:
		return holds(column+" <", at)
	}
	// The first comparison lets the planner use the index on the time column. It is exclusive, so that a lower bound
	// cannot narrow the range to one value: MySQL reads such a range in ascending order, even for ORDER BY ... DESC.
	upToCursor := holds(column+" <", formatTime(cursor.Time.Add(time.Microsecond)))
	follows := Condition{SQL: "(" + column + ", source, event_id) < (?, ?, ?)", args: []any{at, cursor.Key.Source, cursor.Key.EventID}}
	return upToCursor.and(follows)
}

func newestFirst(column string) string {
	return " ORDER BY " + column + " DESC, source DESC, event_id DESC"
}
