package postgres

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Sample is what some of a table's pages say of the whole. The numbers of keys are estimates unless it is exact.
type Sample struct {
	At          time.Time `json:"at"` // by the server's clock
	Keys        int64     `json:"keys"`
	Exact       bool      `json:"exact"`
	Pages       int64     `json:"pages"`
	PagesRead   int64     `json:"pages_read"` // about
	Bytes       int64     `json:"bytes"`      // with indexes and TOAST; always exact
	Oldest      time.Time `json:"oldest,omitzero"`
	Answered    int64     `json:"answered"` // keys that have an answer
	AnswerBytes int64     `json:"answer_bytes"`
	Sources     []Source  `json:"sources"`
	Hours       []Hour    `json:"hours"` // the last 24, this one included
}

// Hour is how many keys were claimed in one, and are still there.
type Hour struct {
	Hour time.Time `json:"hour"`
	Keys int64     `json:"keys"`
}

// Source is a source's part of a [Sample]. Times that nobody can have claimed at are left out: other code may have
// written infinity.
type Source struct {
	Name    string    `json:"source"`
	Keys    int64     `json:"keys"`
	Share   float64   `json:"share"`         // of all keys
	LastDay int64     `json:"last_24_hours"` // keys
	Oldest  time.Time `json:"oldest,omitzero"`
	Newest  time.Time `json:"newest,omitzero"`
	Overdue int64     `json:"-"` // keys

	Retention time.Duration `json:"-"` // the longest of the live keys; 0 where none has an end
}

// ReadSample reads about so many pages of a table, chosen at random, so that no answer takes longer on a larger table.
// A key counts as overdue if the policy has allowed its deletion for longer than late.
func ReadSample(ctx context.Context, q store.Querier, t store.Table, pages int64, policy store.RetentionPolicy, late time.Duration) (Sample, error) {
	s := Sample{Sources: []Source{}}
	distributed, _, err := Distributed(ctx, q, t)
	if distributed || err != nil {
		return s, cmp.Or(err, errors.New("the table is distributed by Citus, whose views citus_tables and citus_shards have the figures"))
	}
	err = eachRow(ctx, q, sizeQuery, t.Quoted(), func(scan func(...any) error) error { return scan(&s.At, &s.Pages, &s.Bytes) })
	if err != nil {
		return s, fmt.Errorf("read the table's size: %w", err)
	}
	s.At, s.Exact, s.PagesRead = s.At.UTC(), s.Pages <= pages, min(s.Pages, pages)
	part := min(1, float64(pages)/float64(max(s.Pages, 1)))
	hours := make(map[int64]int64)
	whole := func(sampled int64) int64 { return int64(float64(sampled) / part) }
	args := []any{fmt.Sprint(100 * part), canonjson.ASCII(policy.Fallback), late.String(), canonjson.ASCII(policy.Minimum)}
	err = eachRowOf(ctx, q, sampleQuery(t), args, func(scan func(...any) error) error {
		var of Source
		var oldest, newest *time.Time
		var answered, answerBytes int64
		var byHour []byte
		var retention float64
		err := scan(&of.Name, &of.Keys, &of.LastDay, &of.Overdue, &retention, &oldest, &newest, &answered, &answerBytes, &byHour)
		if err != nil {
			return err
		}
		of.Retention = time.Duration(retention * float64(time.Second))
		var claimed map[int64]int64
		if err := json.Unmarshal(byHour, &claimed); err != nil {
			return err
		}
		for hour, keys := range claimed {
			hours[hour] += whole(keys)
		}
		if oldest != nil {
			of.Oldest, of.Newest = *oldest, *newest
			if s.Oldest.IsZero() || oldest.Before(s.Oldest) {
				s.Oldest = *oldest
			}
		}
		of.Keys, of.LastDay, of.Overdue = whole(of.Keys), whole(of.LastDay), whole(of.Overdue)
		s.Keys += of.Keys
		s.Answered += whole(answered)
		s.AnswerBytes += whole(answerBytes)
		s.Sources = append(s.Sources, of)
		return nil
	})
	if err != nil {
		return s, fmt.Errorf("read a sample of the table: %w", err)
	}
	for i := range s.Sources {
		s.Sources[i].Share = float64(s.Sources[i].Keys) / float64(s.Keys)
	}
	for ago := range 24 {
		hour := s.At.Truncate(time.Hour).Add(time.Duration(ago-23) * time.Hour)
		s.Hours = append(s.Hours, Hour{hour, hours[hour.Unix()]})
	}
	return s, nil
}

const sizeQuery = `
WITH RECURSIVE ` + relations + `
SELECT now(), coalesce(sum(pg_catalog.pg_relation_size(oid)), 0)::bigint / current_setting('block_size')::bigint,
       coalesce(sum(pg_catalog.pg_total_relation_size(oid)), 0)::bigint
FROM relations WHERE relkind = 'r'`

// sampleQuery reads a share of the pages, in percent. SYSTEM reads no others, and the answers are not read.
func sampleQuery(t store.Table) string {
	return `
SELECT source, sum(keys)::bigint, sum(last_day)::bigint, sum(overdue)::bigint, coalesce(max(retention), 0)::double precision, min(oldest), max(newest), sum(answered)::bigint,
       sum(bytes)::bigint, coalesce(json_object_agg(hour, keys) FILTER (WHERE hour IS NOT NULL), '{}')::text
FROM (
  SELECT source, count(*) AS keys, count(*) FILTER (WHERE claimed_at > now() - interval '1 day') AS last_day,
         count(*) FILTER (WHERE now() - $3::text::interval >
           coalesce(expires_at, CASE WHEN claimed_at < now() THEN claimed_at + ` + retentionOf("$2::text::jsonb") + ` END)
           AND (claimed_at > now() - $3::text::interval - nullif(` + retentionOf("$4::text::jsonb") + `, '0')) IS NOT TRUE) AS overdue,
         max(extract(epoch FROM expires_at - claimed_at)) FILTER (WHERE expires_at > now() AND isfinite(expires_at) AND isfinite(claimed_at)) AS retention,
         min(claimed_at) FILTER (WHERE claimed_at BETWEEN 'epoch' AND now()) AS oldest,
         max(claimed_at) FILTER (WHERE claimed_at BETWEEN 'epoch' AND now()) AS newest, count(response_status) AS answered,
         coalesce(sum(pg_column_size(response_header)), 0) + coalesce(sum(pg_column_size(response_raw)), 0) AS bytes,
         CASE WHEN claimed_at BETWEEN now() - interval '1 day' AND now()
              THEN extract(epoch FROM date_trunc('hour', claimed_at AT TIME ZONE 'UTC'))::bigint END AS hour
  FROM ` + t.Quoted() + ` TABLESAMPLE SYSTEM ($1::text::real)
  GROUP BY source, hour
) AS hours
GROUP BY source ORDER BY sum(keys) DESC, source`
}
