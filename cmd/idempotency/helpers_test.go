package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// step is one invocation of the CLI: SQL to run first, the arguments, and the expected exit status and output.
type step struct {
	sql    string
	args   string
	status int
	want   string // These are substrings of the output, separated by |.
}

// runSteps runs steps in order on one database.
func runSteps(t testing.TB, dsn string, steps []step) {
	t.Helper()
	for _, s := range steps {
		testsql.Exec(t, dsn, s.sql)
		var out bytes.Buffer
		status := run(t.Context(), append(strings.Fields(s.args), "--dsn", dsn), &out, &out)
		if status != s.status {
			t.Errorf("%s: got status %d, want %d\n%s", s.args, status, s.status, &out)
		}
		for part := range strings.SplitSeq(s.want, "|") {
			if !strings.Contains(out.String(), part) {
				t.Errorf("%s: want %q in\n%s", s.args, part, &out)
			}
		}
	}
}

// runStepsWithFrozenClock is runSteps in a synctest bubble, whose clock skips pauses and does not advance during I/O.
// A command that retries until a deadline therefore fails quickly. A search, which stops early if one of its queries is
// slow, always reaches the oldest key.
//
// A test that connects to a server must not be parallel: concurrent DNS lookups share channels, which cannot cross the
// bubble.
func runStepsWithFrozenClock(t *testing.T, dsn string, steps []step) {
	t.Helper()
	now := time.Now().Round(0)
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(now)) // The bubble's clock starts in 2000, and must match the server's.
		runSteps(t, dsn, steps)
	})
}

// holdTransaction runs statement in a PostgreSQL transaction that stays open until the test ends.
func holdTransaction(t *testing.T, dsn, statement string) {
	t.Helper()
	conn, err := pgx.Connect(t.Context(), dsn)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close(context.Background()) })
	if _, err := conn.Exec(t.Context(), "BEGIN; "+statement); err != nil {
		t.Fatal(err)
	}
}

const day = 24 * time.Hour

// longAgo is a fixed time, for exact output.
var longAgo = time.Date(2026, time.January, 2, 3, 4, 5, 0, time.UTC)

// emptyObjectDigest is the default digest of the payload "{}".
var emptyObjectDigest = fmt.Sprintf("%s", sha256.Sum256([]byte("{}")))

// perDatabase returns the value for the test's database.
func perDatabase[T any](t *testing.T, postgres, mysql, sqlite T) T {
	t.Helper()
	return map[string]T{"postgres": postgres, "mysql": mysql, "sqlite": sqlite}[testdb.Of(t).Name]
}

// expiringKeys returns SQL that inserts 20 keys for a source: 10 claimed a minute before the given number of days ago,
// and 10 a minute after.
func expiringKeys(t *testing.T, source string, days, retentionDays int) string {
	t.Helper()
	return keysAround(t, source, daysAgo(days), time.Duration(retentionDays)*day)
}

// keys is expiringKeys for keys whose lifetime depends only on the retention flags. They have no expiry time where
// earlier versions stored none, and have expired elsewhere.
func keys(t *testing.T, source string, days int) string {
	t.Helper()
	if testdb.Of(t).Has(testdb.LegacySchemas) {
		return keysAround(t, source, daysAgo(days), 0)
	}
	return keysAround(t, source, daysAgo(days), time.Second)
}

func daysAgo(days int) time.Time { return time.Now().Add(-time.Duration(days) * day) }

func keysAround(t *testing.T, source string, at time.Time, retention time.Duration) string {
	t.Helper()
	var rows []testsql.Key
	for n := 1; n <= 20; n++ {
		claimedAt := at.Add(time.Minute)
		if n > 10 {
			claimedAt = at.Add(-time.Minute)
		}
		rows = append(rows, testsql.Key{Source: source, EventID: fmt.Sprint("evt_", n), Digest: emptyObjectDigest, ClaimedAt: claimedAt, Retention: retention})
	}
	return testsql.InsertKeys(t, rows...)
}

// rejectDeletes returns SQL that creates the trigger "reject", which fails the deletion of any key with "not now".
func rejectDeletes(t *testing.T) string {
	t.Helper()
	const trigger = "CREATE TRIGGER reject BEFORE DELETE ON idempotency_keys FOR EACH ROW "
	return perDatabase(t,
		"CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'not now'; END $$; "+trigger+"EXECUTE FUNCTION reject();",
		trigger+"SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'not now';",
		trigger+"BEGIN SELECT RAISE(ABORT, 'not now'); END;",
	)
}

// durableCommits returns SQL that removes doctor's finding about the test server, which trades durability for speed.
func durableCommits(t *testing.T) string {
	t.Helper()
	return perDatabase(t, "", "SET GLOBAL innodb_flush_log_at_trx_commit = 1;", "")
}

func dropIndex(t *testing.T, table, index string) string {
	t.Helper()
	return "DROP INDEX " + index + perDatabase(t, "", " ON "+table, "")
}
