package main

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// A sweep deletes exactly the keys that are older than their source's retention. A dry run counts the same keys and
// deletes nothing.
func TestSweep(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const flags = " --retention 30d --source stripe=45d/40d --source short=4h --yes"
		midHour := time.Now().Truncate(time.Hour).Add(-30 * time.Minute)
		runSteps(t, testdb.Of(t).DSN(t), []step{
			{keys(t, "stripe", 45) + keys(t, "other", 30) + keysAround(t, "short", midHour, time.Second), "sweep --dry-run" + flags, 0,
				"10       20  \"stripe\"|10       20  \"other\"|0       20  \"short\"|Overdue are 20 keys. Nothing was deleted"},
			{"", "sweep --dry-run --json" + flags, 0, "\"overdue\": 20,|{\n      \"source\": \"stripe\",\n      \"retention_seconds\": 3888000,\n      \"overdue\": 10\n    }|" +
				"\"source\": null,\n      \"retention_seconds\": 2592000,\n      \"overdue\": 10"},
			{"", "sweep --batch-size 3 --max-batches 2 --pause 0s --json" + flags, 0, `"deleted": 6,|"batches": 2,|"caught_up": false,|"failed": false`},
			{"", "sweep --batch-size 1 --max-batches 1" + flags, 0, "1 keys deleted in |more may be overdue"},
			{"", "stats", 0, "idempotency_keys: 53 keys in "},
			{"UPDATE idempotency_keys SET response_status = 200, response_raw = 'four' WHERE source = 'short'", "stats --json", 0,
				`"table": "idempotency_keys"|"keys": 53,|"answered": 20,|"answer_bytes": ` + perDatabase(t, "100", "80", "80") + `,|"share": 0.37735849|"hours": [|` + "\"keys\": 20\n    }"},
			{"", "sweep" + flags, 0, "13 keys deleted in |Nothing is overdue any more"},
			{"", "stats", 0, ": 40 keys in |\n    10          0  |\n    20         20  "},
			{rejectDeletes(t) + keys(t, "late", 30), "sweep" + flags, 1, "not now"},
		})
	})
}

// Keys store their own expiry time, which only retain changes.
func TestSweepAndRetain(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		runSteps(t, testdb.Of(t).DSN(t), []step{
			{expiringKeys(t, "adyen", 60, 60) + expiringKeys(t, "shop", 2, 2), "sweep --dry-run", 0, "10       20  \"adyen\"|10       20  \"shop\""},
			{"", "sweep", 0, "20 keys deleted in |Nothing is overdue any more"},
			{"", "sweep --retention 1m", 0, "0 keys deleted"}, // No key lacks an expiry time.
			{"", "retain --source adyen --retention 1m", 1, "m stands for minutes"},
			{"", "retain --source adyn --retention 90d", 1, "has no keys"},
			{"", "sweep --source adyen", 1, "such as adyen=30d"},
			{"", "retain --source adyen --retention 59d", 1, "were claimed for 60 days"},
			{"", "retain --source adyen --retention 59d --yes", 0, `10 keys of "adyen" changed`},
			{"", "retain --source adyen --retention 59d", 0, `0 keys of "adyen" changed`},
			{"", "sweep", 0, "10 keys deleted"},
			{"", "stats --json", 0, `"keys": 10,|"source": "shop"`},
		})
	})
}

// --retention is needed only for keys from earlier versions, and a value that is probably a mistake deletes nothing.
func TestSweepWithoutRetention(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		runSteps(t, testdb.Of(t).DSN(t), []step{
			{expiringKeys(t, "adyen", 60, 60) + keys(t, "old", 30), "sweep", 1, "10 keys deleted|keys of an earlier version|--retention"},
			{"", "sweep --retention 1m", 1, "nothing was deleted|m stands for minutes, and a month is 30d|--yes"},
			{"", "sweep --retention 30d", 1, `nothing was deleted. Keys of "adyen" were claimed for 60 days, and this retention is 30 days|--yes`},
			{"", "sweep --retention 30d --source adyen=60d", 0, "10 keys deleted"},
			{"", "sweep", 1, "0 keys deleted|keys of an earlier version"}, // The other keys of "old" have not expired.
		})
	}, testdb.LegacySchemas)
}

func TestSweepRetentionIsAMinimum(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		runSteps(t, dsn, []step{
			{expiringKeys(t, "shop", 10, 7) + expiringKeys(t, "bank", 10, 7) + expiringKeys(t, "live", 3, 7), "sweep --dry-run", 0, "Overdue are 40 keys"},
			{"", "sweep --dry-run --retention 90d", 0, "Overdue are 0 keys"},
			{durableCommits(t), "doctor", 2, "40 of them overdue"},
			{"", "doctor --retention 90d", 0, " 0 of them overdue"},
			{"", "show shop evt_1 --retention 73000d", 0, "kept to  22"},
			{"", "sweep --json --retention 90d --source typo=99d", 0, `"deleted": 0,|no key is affected by --source typo.`},
			{"", "sweep --json --retention 2d --source bank=10d", 0, `"deleted": 30,|no key is affected by --retention.|idempotency retain`},
			{"", "sweep --json", 0, `"deleted": 10,`},
		})
	})
}

// --watch sweeps repeatedly, even after a failure. It exits with status 0 when cancelled, and with an error if the
// table is missing.
func TestSweepWatch(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		watch := func(interval string) (waitFor func(string), stop func()) {
			ctx, cancel := context.WithCancel(t.Context())
			read, out := io.Pipe()
			ended := make(chan int, 1)
			go func() {
				ended <- run(ctx, strings.Fields("sweep --retention 30d --watch --interval "+interval+" --dsn "+dsn), out, out)
				out.Close()
			}()
			lines := bufio.NewScanner(read)
			waitFor = func(text string) {
				for lines.Scan() {
					if strings.Contains(lines.Text(), text) {
						return
					}
				}
				t.Errorf("the command ended without printing %q", text)
			}
			return waitFor, func() {
				cancel()
				_, _ = io.Copy(io.Discard, read)
				if status := <-ended; status != 0 {
					t.Errorf("got status %d, want 0", status)
				}
			}
		}
		testsql.Exec(t, dsn, keys(t, "s", 30))
		waitFor, stop := watch("1h")
		waitFor("10 keys deleted") // The output is flushed immediately, not when the buffer is full.
		stop()
		waitFor, stop = watch("10ms")
		testsql.Exec(t, dsn, rejectDeletes(t)+keys(t, "t", 30))
		waitFor("not now")
		testsql.Exec(t, dsn, perDatabase(t, "DROP TRIGGER reject ON idempotency_keys", "DROP TRIGGER reject", "DROP TRIGGER reject"))
		waitFor("10 keys deleted")
		stop()
		runSteps(t, dsn, []step{{"", "sweep --retention 30d --watch --table missing", 2, "idempotency migrate up"}})
	})
}

// A scheduled sweep succeeds if the application's own sweeper is already running.
func TestSweepYieldsToAnotherSweeper(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		holdTransaction(t, dsn, `SELECT pg_advisory_xact_lock(hashtextextended('idempotency sweep', 0) # 'idempotency_keys'::regclass::oid::bigint)`)
		runSteps(t, dsn, []step{{keys(t, "s", 40), "sweep --retention 30d", 0, "0 keys deleted in |another sweeper or transaction holds a lock"}})
	}, testdb.PostgreSQL)
}

// The documented privileges are sufficient, even with partitions, which do not inherit privileges from their table.
func TestSweepWithDocumentedPrivileges(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		document, err := os.ReadFile("../../docs/operations.md")
		if err != nil {
			t.Fatal(err)
		}
		_, privileges, _ := strings.Cut(string(document), "\n## Rights\n")
		_, privileges, _ = strings.Cut(privileges, "```sql\n")
		privileges, _, _ = strings.Cut(privileges, "```")
		dsn := testdb.Of(t).DSN(t)
		role := fmt.Sprint("operator_", os.Getpid()) // Roles are shared by the whole server.
		runSteps(t, dsn, []step{
			{"DROP TABLE idempotency_keys, idempotency_goose_version", "migrate up --partitions 2", 0, "idempotency_keys is up to date"},
		})
		testsql.Exec(t, dsn, keys(t, "shop", 30)+strings.ReplaceAll(privileges, "keys_operator", role))
		t.Cleanup(func() { testsql.Exec(t, dsn, "DROP OWNED BY "+role+"; DROP ROLE "+role) })
		runSteps(t, dsn+"&role="+role, []step{{"", "sweep --retention 30d", 0, "10 keys deleted"}})
	}, testdb.PostgreSQL)
}

// show prints an event's response, without characters that move the cursor or reverse the text. forget deletes a key
// only with --yes.
func TestShowAndForget(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		dir := t.TempDir()
		file := func(payload string) string {
			name := filepath.Join(dir, fmt.Sprint(len(payload)))
			if err := os.WriteFile(name, []byte(payload), 0o600); err != nil {
				t.Fatal(err)
			}
			return name
		}
		now := time.Now()
		stored := testsql.InsertKeys(t,
			testsql.Key{Source: "shop", EventID: "json", Digest: emptyObjectDigest, ClaimedAt: longAgo, Status: 201, Body: `{"n":9007199254740993}`},
			testsql.Key{
				Source: "shop", EventID: "text", Digest: "mine:" + emptyObjectDigest, ClaimedAt: now,
				Status: 202, Header: `{"Content-Type": ["text/plain"]}`, Body: "ok\u202e\u009b2J\n",
			},
			testsql.Key{Source: "shop", EventID: "pointers", Digest: `json["/n"]:` + emptyObjectDigest, ClaimedAt: now},
			testsql.Key{Source: "shop", EventID: "none", Digest: emptyObjectDigest, ClaimedAt: now},
			testsql.Key{Source: "shop", EventID: "other", ClaimedAt: now, Incomplete: true},
		)
		runSteps(t, dsn, []step{
			{stored, "show shop json", 0, "event    \"json\" of source \"shop\"\nclaimed  2026-01-02T03:04:05Z, |digest   44136fa355b3678a|answer   201 Created, 22 B\n|\n{\n  \"n\": 9007199254740993\n}\n"},
			{"", "show shop text", 0, "digest   mine:44136fa355b3678a|answer   202 Accepted, 10 B\nheader   {\"Content-Type\": [\"text/plain\"]}\n\nok\ufffd\ufffd2J\n"},
			{"", "show shop text --json", 0, `"scheme": "mine",|"status": 202,|"bytes": 10,|"json": null,|"raw": "b2vigK7CmzJKCg==`},
			{"", "show shop json --json --retention 1d12h", 0, `"claimed_at": "2026-01-02T03:04:05Z"|"swept_after": "2026-01-03T15:04:05Z"|"application/json"|"n": 9007199254740993|"holder": null`},
			{"", "show shop json --retention 30d --source shop=1d", 0, "kept to  2026-01-03T03:04:05Z"},
			{"", "show shop json --body " + file("{}"), 0, "is the same payload"},
			{"", "show shop json --body " + file("{} "), 2, "is another payload"},
			{"", "show shop pointers --json --body " + file(`{"n": 2}`), 0, `"payload_matches": true`},
			{"", "show shop text --body " + file("{}"), 1, "only the application"},
			{"", "show shop none", 0, "answer   none: answered as 200"},
			{"", "show shop other", 0, "answer   never: other code"},
			{"", "show shop missing", 1, `there is no key of event "missing" of source "shop" in idempotency_keys`},
			{"", "forget shop json", 1, "nothing was deleted|claimed at 2026-01-02T03:04:05Z|--yes"},
			{"", "forget shop json --yes", 0, `Deleted the key of event "json" of source "shop"`},
			{"", "forget shop json --yes", 1, "there is no key"},
			{"", "forget shop none -y --json", 0, `"event_id": "none"`},
			{"", "show shop text", 0, ""},
		})
	})
}

// An in-flight event has no visible row, but can still be found from only its ID. SQLite cannot show it, and says so.
func TestShowFindsInFlightEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		testsql.Exec(t, dsn, keys(t, "shop", 0))
		testsql.HoldKey(t, dsn, "shop", "held")
		const inFlight = `event "held" of source "shop" is in flight: its key is held by `
		const unknown = "or it is in flight, which this database cannot show"
		want := perDatabase(t, inFlight+"backend |, idle in transaction, begun 20", inFlight+"a transaction", unknown)
		runSteps(t, dsn, []step{
			{"", "show held", 1, want},
			{"", "show shop held", 1, want},
			{"", "forget shop held --yes", 1, want},
			perDatabase(t,
				step{"", "show shop held --json", 0, `"claimed_at": null|"pid": |"prepared": ""|"state": "idle in transaction"|"since": "20`},
				step{"", "show shop held --json", 0, `"claimed_at": null|"holder": {}`},
				step{"", "show shop held --json", 1, unknown},
			),
		})
	})
}

// On a terminal, forget asks for confirmation and deletes the key only after a yes.
func TestForgetAsksForConfirmation(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		testsql.Exec(t, dsn, keys(t, "shop", 0))
		for _, c := range []struct{ input, want string }{{"\n", "nothing was deleted"}, {"n\n", "nothing was deleted"}, {"y\n", ""}, {"y\n", "there is no key"}} {
			command := newForget()
			command.SetArgs([]string{"shop", "evt_1", "--dsn", dsn})
			command.SetIn(strings.NewReader(c.input))
			command.SetOut(io.Discard)
			command.SetErr(io.Discard)
			err := command.ExecuteContext(t.Context())
			matches := err == nil
			if c.want != "" {
				matches = err != nil && strings.Contains(err.Error(), c.want)
			}
			if !matches {
				t.Errorf("%q: got %v, want %q", c.input, err, c.want)
			}
		}
	})
}

func TestMigrate(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		dir := t.TempDir()
		schema := perDatabase(t, "app.", "", "")
		table := " --table " + schema + "event_keys"
		partitions := perDatabase(t, " --partitions 2", "", "")
		var script bytes.Buffer
		args := "migrate sql --dialect " + testdb.Of(t).Name + " --table " + schema + "scripted --version-table " + schema + "scripted_versions" + partitions
		if status := run(t.Context(), strings.Fields(args), &script, &script); status != 0 { // This needs no database.
			t.Fatal(&script)
		}
		missing := perDatabase(t, "does not exist", "doesn't exist", "no such table")
		const first = "00001_create_idempotency_keys.sql"
		lastStep := perDatabase(t, "migrations 2 and 3", "migration 2", "migration 2")
		runSteps(t, dsn, []step{
			{perDatabase(t, "CREATE SCHEMA app", "", ""), "migrate status" + table, 0, first + "  not yet"},
			{"", "migrate validate" + table, 2, missing + "|idempotency migrate up"},
			{"", "migrate up" + table + partitions, 0, first + " in |event_keys is up to date"},
			{"", "migrate status" + table, 0, first + "  20"},
			{"", "migrate status --json" + table, 0, `"table": "` + schema + `event_keys"|"version": 1|"applied_at": "20`},
			{"", "migrate status --version-table " + schema + "versions --json" + table, 0, `"applied_at": null|goose status`},
			{"", "migrate validate --json" + table, 0, `"ok": true|"findings": []`},
			{"", "migrate validate" + table, 0, "is as the library needs it"},
			{"", "migrate down" + table, 1, "nothing was deleted|" + lastStep + " drops the failures table " + schema + "event_keys_failures, and keeps the keys"},
			{"", "migrate validate" + table, 0, ""},
			{"", "migrate down --yes" + table, 0, "00002_|Rolled back " + lastStep + ". Current version: 1."},
			{"", "migrate down" + table, 1, "migration 1 drops " + schema + "event_keys with every key"},
			{"", "migrate down --yes" + table, 0, first + " in |Rolled back migration 1. Current version: 0."},
			{"", "migrate down" + table, 1, "nothing to roll back"},
			{"", "migrate down --yes" + table, 0, "Nothing was rolled back. Current version: 0."},
			{"", "migrate validate --json" + table, 2, `"ok": false|` + missing},
			{script.String(), "migrate validate --strict --table " + schema + "scripted", 0, ""},
			{"", "migrate export " + dir + table, 0, "dialect: " + testdb.Of(t).Name + "|files written: " + perDatabase(t, "3", "2", "2") + "\n" + dir},
			{"", "migrate export " + dir + table, 0, "files written: 0"},
		})
	})
}

func TestValidateWarnsAboutAnIncompleteSchema(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		runSteps(t, testdb.Of(t).DSN(t), []step{
			{"", "migrate validate --strict --json", 0, `"ok": true|"warnings": []`},
			{dropIndex(t, "idempotency_keys", "idx_idempotency_keys_claimed_at"), "migrate validate", 0, "warning: an index is missing|claimed_at|is usable"},
			{"", "migrate validate --json", 0, `"ok": true|"findings": []|an index is missing`},
			{"", "migrate validate --strict", 2, "warning: an index is missing|schema is incomplete"},
			{dropIndex(t, "idempotency_keys_failures", "idx_idempotency_keys_failed_at"), "migrate validate --strict", 2, "(last_at"},
			{"DROP TABLE idempotency_keys_failures", "migrate validate", 0, "warning: the table idempotency_keys_failures is missing"},
			{"", "migrate validate --strict --json", 2, `"ok": false|idempotency_keys_failures is missing`},
		})
	})
}

func TestMigrateUpRebuildsAPostgresIndex(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		runSteps(t, testdb.Of(t).DSN(t), []step{
			{"DROP INDEX idx_idempotency_keys_incomplete", "migrate validate --strict", 2, "an index is missing|WHERE completed_at IS NULL"},
			{"", "migrate up", 0, ""},
			{"", "migrate validate --strict", 0, ""},
		})
	}, testdb.PostgreSQL)
}

func TestMissingOrOutdatedTableNamesTheCommandOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		testsql.Exec(t, dsn, keys(t, "s", 1)+"ALTER TABLE idempotency_keys RENAME COLUMN expires_at TO other")
		for _, args := range []string{
			"migrate validate", "sweep", "sweep --retention 30d", "stats", "retain --source s --retention 9d --yes",
			"migrate validate --table missing", "sweep --table missing", "show s e --table missing", "list --table missing",
		} {
			var out bytes.Buffer
			status := run(t.Context(), append(strings.Fields(args), "--dsn", dsn), &out, &out)
			if status != exitFindings || strings.Count(out.String(), "idempotency migrate up") != 1 {
				t.Errorf("%s: got status %d, want 2 and one mention of migrate up\n%s", args, status, &out)
			}
		}
	})
}

func TestSearchInAnEmptyTable(t *testing.T) {
	testdb.Each(t, func(t *testing.T) {
		runStepsWithFrozenClock(t, testdb.Of(t).DSN(t), []step{
			{"", "show evt_1", 1, "no source has an event"},
			{"", "list evt_1", 0, "No stored key matches"},
		})
	})
}

// Not parallel: it sets environment variables.
func TestExportUsesGooseDriver(t *testing.T) {
	t.Setenv(dsnEnv, "")
	t.Setenv("GOOSE_DRIVER", "sqlite3")
	var out bytes.Buffer
	status := run(t.Context(), []string{"migrate", "export", t.TempDir()}, &out, &out)
	if status != 0 || !strings.Contains(out.String(), "dialect: sqlite") || !strings.Contains(out.String(), "files written: 2") {
		t.Errorf("got status %d, want 0 and the SQLite files\n%s", status, &out)
	}
}

// doctor exits with status 2 if it has findings.
func TestDoctor(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		runSteps(t, testdb.Of(t).DSN(t), []step{
			{durableCommits(t) + keys(t, "shop", 40), "doctor --retention 90d", 0, "about 20 keys, 0 of them overdue. Findings: 0\n"},
			{"", "doctor --retention 30d --source shop=60d/30d", 0, ""},
			{"", "doctor --retention 30d", 2, "Findings: 1\n\nWARNING  overdue-keys\n|\n> |Sweeper.Run"},
			{"", "doctor --retention 30d --json", 2, `"check": "overdue-keys"|"overdue_keys": 20`},
			{"", "doctor --retention 30d --table missing", 2, "CRITICAL  schema"},
		})
	})
}

// If the role cannot see how long a key has been held, doctor reports the check as skipped.
func TestDoctorWithoutStatsPrivilege(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		role := fmt.Sprint("reader_", os.Getpid()) // Roles are shared by the whole server.
		testsql.Exec(t, dsn, "CREATE ROLE "+role+"; GRANT SELECT ON idempotency_keys TO "+role)
		t.Cleanup(func() { testsql.Exec(t, dsn, "DROP OWNED BY "+role+"; DROP ROLE "+role) })
		holdTransaction(t, dsn, keys(t, "shop", 1))
		runSteps(t, dsn+"&role="+role, []step{{"", "doctor --retention 30d", 0, "Findings: 0|NOT CHECKED  long-holder|pg_read_all_stats"}})
	}, testdb.PostgreSQL)
}

// Invalid input is rejected with an error that names it. An unrelated table is not modified.
func TestBadInput(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		steps := []step{{"CREATE TABLE orders (source text, event_id text, claimed_at timestamp)", "stats --table orders", 2, perDatabase(t, "orders cannot be used", "Unknown column", "no such column")}}
		for _, bad := range [][2]string{
			{"nonsense", "unknown command|For more: idempotency --help"},
			{"migrate nonsense", "unknown command|For more: idempotency migrate --help"},
			{"stats --nonsense", "unknown flag"},
			{"show", "show wants the ID of an event, or SOURCE and ID|For more: idempotency show --help"},
			{"show shop " + strings.Repeat("x", 1025), "invalid key"},
			{"stats --table a;b", "--table: "},
			{"retain", `"retention", "source" not set|For more: idempotency retain --help`},
			{"sweep --source stripe=45d", "--retention"},
			{"sweep --retention 0d", "above zero"},
			{"sweep --retention -1h", "above zero"},
			{"sweep --retention 30", "and a unit"},
			{"sweep --retention 99999999999d", "and a unit"},
			{"sweep --retention 30d --source stripe", "--source"},
			{"sweep --retention 30d --source stripe=0d", "above zero"},
			{"sweep --retention 30d --source stripe=30d/30d", "must exceed the sender's retry horizon"},
			{"migrate up --partitions 4", perDatabase(t, "exists without partitions", "partitions need PostgreSQL", "partitions need PostgreSQL")},
		} {
			steps = append(steps, step{"", bad[0], 1, bad[1]})
		}
		runSteps(t, dsn, steps)
	})
}

// An error about a DSN omits its password.
func TestBadDSN(t *testing.T) {
	t.Parallel()
	closed := closedAddress(t)
	for name, want := range map[string]string{
		"postgres://" + closed + "/34secret@localhost/db":   "neither a URL", // The user and password parse as host and port.
		"postgres://someone:secret@" + closed + "/db":       "connection refused",
		"mysql://someone:secret@" + closed + "/db":          "connection refused",
		"postgress://someone:secret@" + closed + "/shop.db": "unknown URL scheme",
		"app:secret@" + closed + "/shop":                    "user:password@tcp(host:3306)/database. For SQLite, use sqlite:PATH",
		"secret":                                            "nor the path of an existing SQLite file",
		"":                                                  "--dsn is empty",
	} {
		var out bytes.Buffer
		status := run(t.Context(), []string{"stats", "--dsn", name}, &out, &out)
		if status != 1 || !strings.Contains(out.String(), want) || strings.Contains(out.String(), "secret") {
			t.Errorf("%q: got status %d, want 1 and %q\n%s", name, status, want, &out)
		}
	}
}

// closedAddress returns a loopback address that refuses connections until the test ends. It is the client side of an open
// connection, so no other test can start listening on its port.
func closedAddress(t *testing.T) string {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = listener.Close() })
	conn, err := net.Dial("tcp", listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return conn.LocalAddr().String()
}

// fullDisk is a writer that always fails.
type fullDisk struct{}

func (fullDisk) Write([]byte) (int, error) { return 0, errors.New("no space left") }

// The exit status is not 0 if the output was lost or the command was interrupted, because scripts rely on it.
func TestExitStatusAfterWriteErrorOrInterrupt(t *testing.T) {
	t.Parallel()
	args := []string{"stats", "--dsn", gormtest.DSN(t)}
	var errs bytes.Buffer
	if status := run(t.Context(), args, fullDisk{}, &errs); status != exitFailed || !strings.Contains(errs.String(), "no space left") {
		t.Errorf("got status %d, want 1 and the write error\n%s", status, &errs)
	}
	interrupted, cancel := context.WithCancel(t.Context())
	cancel()
	if status := run(interrupted, args, &errs, &errs); status != exitInterrupted {
		t.Errorf("got status %d, want 130\n%s", status, &errs)
	}
}

// Not parallel: it sets environment variables. The demo must not use the application's database.
func TestDemoIgnoresApplicationDSN(t *testing.T) {
	t.Setenv(dsnEnv, "postgres://"+closedAddress(t)+"/not_to_be_used")
	t.Setenv(demoDSNEnv, gormtest.DSN(t))
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "a.json"), []byte(`{"id":"a"}`), 0o600); err != nil {
		t.Fatal(err)
	}
	var out bytes.Buffer
	if status := run(t.Context(), []string{"demo", "--json", "--payloads", dir}, &out, &out); status != 0 || !strings.Contains(out.String(), `"ok": true`) {
		t.Errorf("got status %d, want 0 and a passing report\n%s", status, &out)
	}
}
