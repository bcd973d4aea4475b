package postgres

import (
	"strings"
	"unicode/utf8"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Statements are the library's statements on one table, rendered once.
type Statements struct {
	Claim         string
	ClaimUnlocked string
	Peek          string
	Lookup        string
	Complete      string
	CompleteOne   string
	Get           string
	Delete        string
	ClaimBatch    string
	LookupBatch   string

	escaped *Statements // for keys that are not ASCII, of which both halves come as JSON strings that are

	// withoutExpiry has the same statements, with the same parameters, for a table that lacks the column expires_at.
	withoutExpiry *Statements
}

// Render writes the statements for one table. Their text does not depend on the key, so that a connection prepares
// each of them once.
func Render(table store.Table) Statements {
	statements := render(table, "$1::text", "$2::text")
	escaped := render(table, "($1::text::jsonb #>> '{}')", "($2::text::jsonb #>> '{}')")
	statements.escaped = &escaped
	return statements
}

// For returns the statements for a key, and the two halves as these take them. An encoding that the session has set
// would make another key of one that is not ASCII, and the event would take effect again.
func (s *Statements) For(source, eventID string) (statements *Statements, sourceText, eventText string) {
	if isASCII(source) && isASCII(eventID) {
		return s, source, eventID
	}
	return s.escaped, canonjson.ASCII(source), canonjson.ASCII(eventID)
}

func isASCII(text string) bool {
	return !strings.ContainsFunc(text, func(r rune) bool { return r >= utf8.RuneSelf })
}

// claimTimes are the timestamp columns that a claim sets, and their values. $4 is the retention.
type claimTimes struct{ columns, values string }

var (
	timesWithExpiry = claimTimes{
		columns: "claimed_at, completed_at, expires_at",
		values:  "statement_timestamp(), statement_timestamp(),\n  statement_timestamp() + $4::bigint * interval '1 microsecond'",
	}

	// The retention is multiplied by zero because PostgreSQL rejects an unused parameter.
	timesWithoutExpiry = claimTimes{
		columns: "claimed_at, completed_at",
		values:  "statement_timestamp(), statement_timestamp() + $4::bigint * interval '0'",
	}
)

func render(table store.Table, source, eventID string) Statements {
	statements := renderWith(table, source, eventID, timesWithExpiry)
	withoutExpiry := renderWith(table, source, eventID, timesWithoutExpiry)
	statements.withoutExpiry = &withoutExpiry
	return statements
}

func renderWith(table store.Table, source, eventID string, times claimTimes) Statements {
	name := table.Quoted()
	key := "source = " + source + " AND event_id = " + eventID
	regclass := `'` + name + `'::regclass`
	// completed_at is set by the claim: the row is visible to others only once this transaction has committed, and then
	// it is complete. Setting it later would change a column of the partial index's predicate, which rules out HOT
	// updates. statement_timestamp() and not now(): a caller's transaction may be old.
	//
	// SELECT and not VALUES: Citus would run that on one server alone, which then commits before the coordinator does.
	// A crash in between would keep the key and lose the effect.
	claim := func(eventID, digest, from string) string {
		return `INSERT INTO ` + name + ` (source, event_id, payload_digest, ` + times.columns + `)
SELECT ` + source + `, ` + eventID + `, ` + digest + `, ` + times.values + `
` + from + `ON CONFLICT (source, event_id) DO NOTHING
RETURNING ` + encodedTime("claimed_at")
	}
	// The last condition is for a handler that sets search_path: the table's name may mean another tenant's by now.
	complete := `UPDATE ` + name + ` SET response_status = $3::smallint, response_header = $4::text::jsonb, response_raw = $5::bytea
WHERE ` + key + ` AND response_status IS NULL
AND ` + encodedTime("claimed_at") + ` = $6::text`
	return Statements{
		// The locks are tried once, before the insert: a duplicate is told at once instead of blocking inside the
		// server with a pool connection in hand. The unique index still decides.
		Claim: claim(eventID, "$3::bytea", "WHERE "+tryLocks(regclass, "$5::bigint", source, eventID)+"\n"),

		// Locks are a resource of the whole server: a transaction that claims thousands of keys goes on without.
		ClaimUnlocked: claim(eventID, "$3::bytea", ""),

		// In the place of a claim, for who asks for an answer: it returns a row if nobody has the key, and inserts
		// none.
		Peek: `SELECT ` + encodedTime("statement_timestamp()") + ` WHERE NOT EXISTS (SELECT FROM ` + name + ` WHERE ` + key + `)
AND ` + shareLocks(regclass, "$3::bigint", source, eventID),

		// A statement of its own, and not a CTE around the claim: it needs a newer snapshot than the claim's.
		Lookup: `SELECT ` + encodedBytes("payload_digest") + `, response_status, ` + encodedText("response_header::text") + `,
` + plainOrEncoded("response_raw") + `,
` + encodedTime("claimed_at") + `, completed_at IS NOT NULL
FROM ` + name + ` WHERE ` + key,

		Complete: complete,

		// For where COMMIT is on its way behind it: it divides by zero unless it changed exactly one row.
		CompleteOne: `WITH completed AS (` + complete + ` RETURNING 1)
SELECT 1 / (count(*) = 1)::int FROM completed`,

		// If the table has no column expires_at yet, the name resolves to the outer NULL.
		Get: `SELECT digest, status, header, body, encoded_body, claimed_at, completed_at, stored.expires_at
FROM (SELECT NULL::timestamptz AS expires_at) AS fallback, LATERAL (
SELECT ` + encodedBytes("payload_digest") + `, response_status, ` + encodedText("response_header::text") + `,
` + plainOrEncoded("response_raw") + `,
` + encodedTime("claimed_at") + `, ` + encodedTime("completed_at") + `, ` + encodedTime("expires_at") + `
FROM ` + name + ` WHERE ` + key + `
) AS stored (digest, status, header, body, encoded_body, claimed_at, completed_at, expires_at)`,

		// It takes the claim's locks if they are free, for a transaction that goes on: a delivery that comes meanwhile
		// is told at once, as beside a claim, instead of blocking on the deleted row.
		//
		// The event id comes out of the subquery for the sake of Citus. It refuses a volatile function beside a
		// condition; and with the id in sight it would commit the deletion by itself, before what else the caller's
		// transaction did.
		Delete: `DELETE FROM ` + name + ` WHERE source = ` + source + `
AND event_id = (SELECT ` + eventID + ` FROM (SELECT ` + tryLocks(regclass, "$3::bigint", source, eventID) + `) AS locked)`,

		// The ids of a batch are one text, with line breaks in between, and its digests one value, since not every
		// driver sends arrays. They are in the order of their bytes: two batches that claim without locks never wait
		// for each other crosswise.
		ClaimBatch: claim("given.id", "substring($3::bytea FROM (given.place::int - 1) * $5::int + 1 FOR $5::int)",
			`FROM unnest(string_to_array(`+eventID+`, chr(10)), string_to_array($6::text, ' ')::bigint[]) WITH ORDINALITY AS given (id, number, place)
WHERE given.number IS NULL OR `+tryLocks(regclass, "given.number", source, "given.id")+`
ORDER BY given.place
`) + `, ` + encodedText("event_id"),

		LookupBatch: `SELECT ` + encodedText("event_id") + `, ` + encodedBytes("payload_digest") + `, ` + encodedTime("claimed_at") + `, completed_at IS NOT NULL
FROM ` + name + ` WHERE source = ` + source + ` AND event_id = ANY (string_to_array(` + eventID + `, chr(10)))`,
	}
}
