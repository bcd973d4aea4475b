package postgres

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Search says which keys somebody looks for.
type Search struct {
	Source string    // "" for all
	ID     string    // the event id, its beginning, or a part of it; "" for all
	Whole  bool      // it is the event id, and no part: for failures alone
	Since  time.Time // claimed then or later; zero for all
	Before Cursor    // zero for the first page
	Limit  int
}

// Cursor is a position in a list, which is in descending order of time, source and event ID. The time is not enough,
// because the events of a batch share one. A cursor without a key selects the events before its time.
type Cursor struct {
	Time time.Time
	Key  store.Key
}

// condition returns the SQL condition for the rows that follow the cursor, and args with its parameters appended.
func (c Cursor) condition(timeColumn string, args []any) (string, []any) {
	// The first comparison lets the planner use the index on the time column.
	const format = `%[1]s <= $%[2]d::text::timestamptz
  AND (%[1]s, source, event_id) < ($%[2]d::text::timestamptz, $%[3]d::text::jsonb #>> '{}', $%[4]d::text::jsonb #>> '{}')`
	condition := fmt.Sprintf(format, timeColumn, len(args)+1, len(args)+2, len(args)+3)
	return condition, append(args, timeText(c.Time, farFuture), canonjson.ASCII(c.Key.Source), canonjson.ASCII(c.Key.EventID))
}

const newestKeysFirst = "ORDER BY claimed_at DESC, source DESC, event_id DESC"

// Listed is a key without what only a single one is looked at for.
type Listed struct {
	Source   string `json:"source"`
	EventID  string `json:"event_id"`
	Claimed  micros `json:"claimed"`
	Complete bool   `json:"complete"`
	Status   *int16 `json:"status"` // nil: the handler gave no answer
	Bytes    int64  `json:"bytes"`  // of the answer
	Begins   []byte `json:"begins"` // the first bytes of the answer
}

// micros is a time in microseconds since 1970.
type micros int64

// Time is the same as others have it.
func (m micros) Time() time.Time { return time.UnixMicro(int64(m)).UTC() }

// asMicros is a column's time as [micros]. Other code may have written infinity.
func asMicros(column string) string {
	return "(extract(epoch FROM greatest('epoch', least('9999-01-01 00:00Z', " + column + "))) * 1000000)::bigint"
}

const (
	// searchTime is about how long a search may take. It reads the newest keys first.
	searchTime = 600 * time.Millisecond

	// searchKeys is how many keys are looked at by the primary key. That does not know which of them are new.
	searchKeys = 5000

	// searchSources is how many sources are told apart, and for how many an id is looked up.
	searchSources = 1000
)

// List finds keys, the newest first. There is an index on keys and one on time, and none on a part of an id. So the
// keys whose id begins as it is searched for are found at once, whenever they were claimed. If there are none, or more
// than can be sorted, it looks at the newest keys until it has enough of them or its time is over. It has looked at all
// since back; zero: at all that there are.
func List(ctx context.Context, q store.Querier, t store.Table, s Search) (keys []Listed, back time.Time, err error) {
	if s.Limit <= 0 {
		return nil, time.Time{}, nil
	}
	if s.Source != "" || s.ID != "" {
		keys, all, err := listByKey(ctx, q, t, s)
		if err != nil || all {
			return keys, time.Time{}, err
		}
	}
	began, end, width := time.Now(), s.Before, time.Minute
	for {
		windowBegan, begin := time.Now(), time.Now().Add(-width)
		if !s.Before.Time.IsZero() {
			begin = s.Before.Time.Add(-width)
		}
		last := begin.Before(s.Since) || begin.Before(farPast)
		if last {
			begin = s.Since
		}
		window := s
		window.Since, window.Before, window.Limit = begin, end, s.Limit-len(keys)
		found, err := listByTime(ctx, q, t, window)
		keys = append(keys, found...)
		switch took := time.Since(windowBegan); {
		case err != nil:
			return nil, time.Time{}, err
		case len(keys) == s.Limit:
			return keys, keys[len(keys)-1].Claimed.Time(), nil
		case last:
			return keys, time.Time{}, nil
		case time.Since(began)+4*took > searchTime: // as long as the next window would take
			return keys, begin, nil
		}
		end = Cursor{Time: begin}
		width *= 4
	}
}

// Between them is every time that a key can have been claimed at.
var farPast, farFuture = time.Unix(0, 0), time.Date(9998, time.January, 1, 0, 0, 0, 0, time.UTC)

// listByKey goes by the primary key. It is not all if too many keys begin so, or none.
func listByKey(ctx context.Context, q store.Querier, t store.Table, s Search) (keys []Listed, all bool, err error) {
	sources := []string{s.Source}
	if s.Source == "" {
		if sources, err = Sources(ctx, q, t); err != nil {
			return nil, false, err
		}
	}
	var count int
	args := []any{jsonArray(sources), canonjson.ASCII(s.ID), timeText(s.Since, farPast), strconv.Itoa(s.Limit)}
	afterCursor, args := s.Before.condition("claimed_at", args)
	query := `WITH near AS MATERIALIZED (
  SELECT source, event_id, claimed_at FROM ` + t.Quoted() + `
  WHERE source = ANY(ARRAY(SELECT jsonb_array_elements_text($1::text::jsonb)))
    AND event_id >= ($2::text::jsonb #>> '{}') AND event_id <= ($2::text::jsonb #>> '{}') || chr(1114111) -- the last character that there is
  LIMIT ` + strconv.Itoa(searchKeys+1) + `
), chosen AS (
  SELECT ` + listedColumns + ` FROM ` + t.Quoted() + ` JOIN (SELECT source, event_id FROM near
    WHERE claimed_at >= $3::text::timestamptz AND ` + afterCursor + `
    ` + newestKeysFirst + ` LIMIT $4::text::bigint) AS newest USING (source, event_id)
)
SELECT (SELECT count(*) FROM near), ` + listed + ` FROM (SELECT 1) AS one LEFT JOIN chosen ON true ` + newestKeysFirst
	err = eachRowOf(ctx, q, query, args, func(scan func(...any) error) error {
		return scanListed(&keys, func(key any) error { return scan(&count, key) })
	})
	if err != nil {
		return nil, false, statementError("search by key", err)
	}
	return keys, count <= searchKeys && (count > 0 || s.ID == ""), nil
}

func listByTime(ctx context.Context, q store.Querier, t store.Table, s Search) (keys []Listed, err error) {
	afterCursor, args := s.Before.condition("claimed_at", []any{timeText(s.Since, farPast), strconv.Itoa(s.Limit)})
	query := `SELECT ` + listed + ` FROM (SELECT ` + listedColumns + ` FROM ` + t.Quoted() + `
  WHERE claimed_at >= $1::text::timestamptz AND ` + afterCursor
	if s.Source != "" {
		args = append(args, canonjson.ASCII(s.Source))
		query += fmt.Sprintf(" AND source = ($%d::text::jsonb #>> '{}')", len(args))
	}
	if s.ID != "" {
		args = append(args, canonjson.ASCII(s.ID))
		query += fmt.Sprintf(" AND strpos(event_id, $%d::text::jsonb #>> '{}') > 0", len(args))
	}
	query += ` ` + newestKeysFirst + ` LIMIT $2::text::bigint) AS chosen ` + newestKeysFirst
	err = eachRowOf(ctx, q, query, args, func(scan func(...any) error) error {
		return scanListed(&keys, func(key any) error { return scan(key) })
	})
	if err != nil {
		return nil, statementError("search by time", err)
	}
	return keys, nil
}

const listedColumns = "source, event_id, claimed_at, completed_at, response_status, response_raw"

// listed is a [Listed] as a row of the table chosen, in one column that every driver reads alike.
var listed = `CASE WHEN chosen.source IS NOT NULL THEN ` + encodedText(`json_build_object('source', source, 'event_id', event_id,
  'claimed', `+asMicros("claimed_at")+`, 'complete', completed_at IS NOT NULL, 'status', response_status, 'bytes', coalesce(octet_length(response_raw), 0),
  'begins', translate(encode(substring(response_raw FROM 1 FOR 240), 'base64'), E'\n', ''))::text`) + ` END`

func scanListed(keys *[]Listed, scan func(key any) error) error {
	var text Bytes
	if err := scan(&text); err != nil || text == nil {
		return err
	}
	var key Listed
	if err := json.Unmarshal(text, &key); err != nil {
		return fmt.Errorf("read a key: %w", err)
	}
	*keys = append(*keys, key)
	return nil
}

// timeText is a time as every setting of DateStyle reads it.
func timeText(at, otherwise time.Time) string {
	if at.IsZero() {
		at = otherwise
	}
	return at.UTC().Format("2006-01-02 15:04:05.999999Z")
}

// Sources are the first sources that have keys. It reads a few pages of the primary key for each of them.
func Sources(ctx context.Context, q store.Querier, t store.Table) (sources []string, err error) {
	query := `WITH RECURSIVE found AS (
  (SELECT source FROM ` + t.Quoted() + ` ORDER BY source LIMIT 1)
  UNION ALL SELECT (SELECT source FROM ` + t.Quoted() + ` k WHERE k.source > found.source ORDER BY source LIMIT 1) FROM found WHERE source IS NOT NULL
)
SELECT ` + encodedText("source") + ` FROM found WHERE source IS NOT NULL LIMIT ` + strconv.Itoa(searchSources)
	err = eachRowOf(ctx, q, query, nil, func(scan func(...any) error) error {
		var source Bytes
		err := scan(&source)
		sources = append(sources, string(source))
		return err
	})
	if err != nil {
		return nil, statementError("list the sources", err)
	}
	return sources, nil
}

// ReadOnly runs statements for people to look at the table. They cost little, whatever is looked for: see [Bound].
func ReadOnly(ctx context.Context, db *gorm.DB, fc func(store.Querier) error) error {
	tx := db.Session(&gorm.Session{NewDB: true, Context: ctx}).Begin(&sql.TxOptions{Isolation: sql.LevelReadCommitted, ReadOnly: true})
	if tx.Error != nil {
		return tx.Error
	}
	defer tx.Rollback()
	if _, err := tx.Statement.ConnPool.ExecContext(ctx, Bound); err != nil {
		return fmt.Errorf("limit the transaction: %w", err)
	}
	return fc(tx.Statement.ConnPool)
}

// SourcesOf are the sources that have an event of this id: committed, or held by a delivery. It can tell that of the
// sources that have any key, and of the known ones. An event that failed has a row in another table: see
// [ListFailures].
func SourcesOf(ctx context.Context, q store.Querier, t store.Table, id string, known []string) ([]string, error) {
	return sourcesWhere(ctx, q, t, id, known, "committed OR locked")
}

// SourcesInFlight returns those of [SourcesOf] whose event is held by a delivery and has not been committed.
func SourcesInFlight(ctx context.Context, q store.Querier, t store.Table, id string, known []string) ([]string, error) {
	return sourcesWhere(ctx, q, t, id, known, "locked AND NOT committed")
}

func sourcesWhere(ctx context.Context, q store.Querier, t store.Table, id string, known []string, condition string) (sources []string, err error) {
	all, err := Sources(ctx, q, t)
	if err != nil {
		return nil, err
	}
	query := `SELECT ` + encodedText("source") + ` FROM (
  SELECT DISTINCT jsonb_array_elements_text($2::text::jsonb) COLLATE "C" AS source, $3::text::jsonb #>> '{}' AS id) AS asked,
LATERAL (SELECT EXISTS (SELECT FROM ` + t.Quoted() + ` k WHERE k.source = asked.source AND k.event_id = asked.id) AS committed,
  ` + secondLock("pg_catalog.to_regclass($1::text)", "source", "id") + ` IN (SELECT l.classid::bigint << 32 | l.objid::bigint
    FROM pg_catalog.pg_locks l WHERE l.granted AND l.locktype = 'advisory' AND l.objsubid = 1
      AND l.database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database())) AS locked) AS state
WHERE ` + condition + ` ORDER BY source`
	args := []any{t.Quoted(), jsonArray(slices.Concat(all, known)), canonjson.ASCII(id)}
	err = eachRowOf(ctx, q, query, args, func(scan func(...any) error) error {
		var source Bytes
		err := scan(&source)
		sources = append(sources, string(source))
		return err
	})
	if err != nil {
		return nil, statementError("look for an event's sources", err)
	}
	return sources, nil
}

// jsonArray is [JSON] for a slice that may be nil, which would otherwise be encoded as null.
func jsonArray(values []string) string {
	if values == nil {
		return "[]"
	}
	return canonjson.ASCII(values)
}
