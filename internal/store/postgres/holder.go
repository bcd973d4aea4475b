package postgres

import (
	"context"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// relations are the table and its partitions at every level, each with its kind. It takes no lock on any of them,
// unlike pg_partition_tree: it has to answer while somebody holds the table for an ALTER.
const relations = `relations AS (
  SELECT c.oid, c.relkind FROM pg_catalog.pg_class c WHERE c.oid = pg_catalog.to_regclass($1::text)
  UNION ALL
  SELECT c.oid, c.relkind FROM relations r
  JOIN pg_catalog.pg_inherits i ON i.inhparent = r.oid AND r.relkind = 'p' JOIN pg_catalog.pg_class c ON c.oid = i.inhrelid
)`

// holder describes who has a lock, for people and as JSON, as far as this role may see. PostgreSQL leaves the rest
// null.
const holder = `
SELECT concat_ws(', ', coalesce('backend ' || l.pid, 'a prepared transaction: see pg_prepared_xacts'), 'role ' || a.usename,
  'application ' || nullif(a.application_name, ''), a.state, 'begun ' || to_char(a.xact_start AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS UTC')),
  json_build_object('pid', coalesce(l.pid, 0), 'user', coalesce(a.usename, ''), 'application', coalesce(a.application_name, ''),
    'state', coalesce(a.state, ''), 'since', to_char(a.xact_start AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"'),
    'prepared', coalesce((SELECT p.gid FROM pg_catalog.pg_prepared_xacts p JOIN pg_catalog.pg_locks x ON x.transactionid = p.transaction
                          WHERE x.virtualtransaction = l.virtualtransaction AND l.pid IS NULL), ''))::text
FROM pg_catalog.pg_locks l LEFT JOIN pg_catalog.pg_stat_activity a ON a.pid = l.pid
WHERE l.granted AND l.database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database()) AND `

var holderOfKey = holder + `l.locktype = 'advisory' AND l.objsubid = 1
  AND (l.classid::bigint << 32 | l.objid::bigint) IN (` + firstLock("pg_catalog.to_regclass($1::text)", "$4::bigint") + `,
    ` + secondLock("pg_catalog.to_regclass($1::text)", "$2::text", "$3::text") + `) LIMIT 1`

// HolderOf describes the transaction that holds a key, for people and as JSON; nil if there is none. It goes by the
// key's locks, so that it does not see a holder that is not this library, nor one that has claimed more keys than it
// takes locks for.
func HolderOf(ctx context.Context, q store.Querier, t store.Table, source, eventID string) (string, []byte, error) {
	return findHolder(ctx, q, holderOfKey, t.Quoted(), source, eventID, LockNumber(source, eventID))
}

const longHolder = holder + `l.relation = pg_catalog.to_regclass($1::text) AND l.mode = 'RowExclusiveLock'
  AND a.xact_start < now() - interval '1 minute' ORDER BY a.xact_start LIMIT 1`

// LongHolder describes the oldest transaction that holds any key, if it began more than a minute ago; else "". A key
// cannot be told from its lock's number, so this goes by the lock on the table that every write takes, and keeps until
// its transaction ends.
func LongHolder(ctx context.Context, q store.Querier, t store.Table) (string, error) {
	found, _, err := findHolder(ctx, q, longHolder, t.Quoted())
	return found, err
}

func findHolder(ctx context.Context, q store.Querier, query string, args ...any) (text string, object []byte, err error) {
	err = eachRowOf(ctx, q, query, args, func(scan func(...any) error) error { return scan(&text, &object) })
	if err != nil {
		return "", nil, fmt.Errorf("look for who holds keys: %w", err)
	}
	return text, object, nil
}
