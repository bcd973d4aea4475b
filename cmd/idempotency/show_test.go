package main

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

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

func TestSearchInAnEmptyTable(t *testing.T) {
	testdb.Each(t, func(t *testing.T) {
		runStepsWithFrozenClock(t, testdb.Of(t).DSN(t), []step{
			{"", "show evt_1", 1, "no source has an event"},
			{"", "list evt_1", 0, "No stored key matches"},
		})
	})
}
