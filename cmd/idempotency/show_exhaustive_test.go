//go:build exhaustive

package main

import (
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

func TestShowPrintsTheSameFieldsForEveryState(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		seedEveryState(t, dsn)
		type expectation struct {
			id     string
			state  triage.State
			stdout string
			stderr string
		}
		cases := []expectation{
			{"evt_processed", triage.Processed, "state     processed\n|claimed   2026-01-02T03:04:05Z", ""},
			{"evt_failed", triage.Failed, "state     failed\n|attempts  2\n|error     no such customer\n|only by redelivery",
				"send the event again|idempotency discard shop evt_failed\n|has not been processed"},
			{"evt_dead", triage.Dead, "state     dead letter\nreceived  2026-01-02T03:04:05Z|attempts  25\nfailed    2026-01-05T03:04:05Z|" +
				"error     Unsupported currency\n          second line\nretry     none scheduled\n",
				"idempotency show --payload shop evt_dead\n|idempotency retry shop evt_dead\n|idempotency discard shop evt_dead\n"},
			{"evt_expired", triage.Dead, "needs --force", "idempotency retry --force shop evt_expired\n"},
			{"evt_waiting", triage.Pending, "state     pending\n|attempts  3\n|bank is down|retry     at 2|from now", "idempotency retry shop evt_waiting\n"},
			{"evt_running", triage.Pending, "error     -\nretry     an attempt is running", "is pending"},
			{"evt_stalled", triage.Pending, "attempts  0\n|waiting for a worker since 2026-01-02", "Inbox.Run"},
		}
		if !testdb.Of(t).Has(testdb.SQLite) { // SQLite cannot report an event in flight.
			testsql.HoldKey(t, dsn, "shop", "evt_held")
			testsql.HoldKey(t, dsn, "shop", "evt_attempt")
			seedInbox(t, dsn, seedMessage{source: "shop", id: "evt_attempt", attempts: 2, running: true, nextAttempt: time.Now().Add(time.Hour)})
			cases = append(cases, expectation{"evt_attempt", triage.InFlight, "attempts  2\n|an attempt is running", "is in flight"})
			cases = append(cases, expectation{"evt_held", triage.InFlight, "state     in flight: its key is held by", "is in flight"})
		}
		wantNames := strings.Fields("event state received attempts failed error retry claimed expires digest response")
		fieldName := regexp.MustCompile(`(?m)^\S+`)
		for _, c := range cases {
			got := captureStreams(t, dsn, "show", c.id)
			if names := fieldName.FindAllString(got.stdout, -1); !slices.Equal(names, wantNames) {
				t.Errorf("%s: got the fields %q, want %q", c.id, names, wantNames)
			}
			if (got.status == 0) != (c.state == triage.Processed) || got.status > exitFailed {
				t.Errorf("%s: got status %d, want 0 if it is processed and otherwise 1", c.id, got.status)
			}
			lookupCase{args: words(c.id), want: strings.Split(c.stdout, "|")}.checkOutput(t, got.stdout)
			lookupCase{args: words(c.id), want: strings.Split(c.stderr, "|")}.checkOutput(t, got.stderr)
			if c.state == triage.Pending && strings.Contains(got.stderr, "idempotency discard") {
				t.Errorf("%s: discard is suggested for a pending message", c.id)
			}

			var d struct {
				State     triage.State `json:"state"`
				ClaimedAt *time.Time   `json:"claimed_at"`
			}
			captureStreams(t, dsn, "show", "shop", c.id, "--json").decode(t, &d)
			if d.State != c.state || (d.ClaimedAt != nil) != (c.state == triage.Processed) {
				t.Errorf("%s: got %+v, want the state %s, and a claim only if it is processed", c.id, d, c.state)
			}
		}
		runSteps(t, dsn, []step{
			{"", "show evt_dead --json", 0, `"times": 25|"reason": "Unsupported currency"|"last_error": "Unsupported currency\nsecond line"|` +
				`"next_attempt_at": null|"needs_force": false|"payload": null`},
			{"", "show evt_expired --json", 0, `"needs_force": true`},
			{"", "show evt_stalled --json", 0, `"failure": null|"last_error": null|"next_attempt_at": "2026-01-02T03:04:05Z"`},
			{"", "show evt_processed --json", 0, `"messages": []`},
			{"", "show evt_dead --body " + writePayload(t, "{}"), 1, "dead letter|--body was not compared"},
			{"", "forget shop evt_dead --yes", 1, "there is no key to delete|it is a dead letter"},
		})
	})
}
