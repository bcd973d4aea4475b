package postgres

import (
	"context"
	"strconv"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// SourceHour is how many keys of a source were claimed in an hour.
type SourceHour struct {
	Source string
	Hour   time.Time
	Keys   int64
}

// hourKeys is about how many keys of an hour are counted. Of busier hours it counts some minutes.
const hourKeys = 20_000

// ListHours counts the keys of the last 24 UTC hours, this one included. They are estimates unless they are exact.
func ListHours(ctx context.Context, q store.Querier, t store.Table) (hours []SourceHour, exact bool, err error) {
	minutes := int64(60)
	err = eachRowOf(ctx, q, `SELECT count(*) FROM `+t.Quoted()+` WHERE claimed_at > now() - interval '1 minute'`, nil, func(scan func(...any) error) error {
		var lastMinute int64
		err := scan(&lastMinute)
		minutes = min(60, max(1, hourKeys/max(lastMinute, 1)))
		return err
	})
	if err != nil {
		return nil, false, statementError("count the keys of the last minute", err)
	}
	query := `SELECT ` + encodedText("source") + `, extract(epoch FROM hour)::bigint, keys
FROM generate_series(date_trunc('hour', now(), 'UTC') - interval '23 hours', now(), interval '1 hour') AS hour,
LATERAL (SELECT source, count(*) AS keys FROM ` + t.Quoted() + `
  WHERE claimed_at >= hour AND claimed_at < hour + interval '1 minute' * $1::text::integer GROUP BY source) AS counted`
	err = eachRowOf(ctx, q, query, []any{strconv.FormatInt(minutes, 10)}, func(scan func(...any) error) error {
		var source Bytes
		var hour, keys int64
		err := scan(&source, &hour, &keys)
		hours = append(hours, SourceHour{string(source), time.Unix(hour, 0).UTC(), keys * 60 / minutes})
		return err
	})
	if err != nil {
		return nil, false, statementError("count the keys of each hour", err)
	}
	return hours, minutes == 60, nil
}
