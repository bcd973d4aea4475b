package main

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/testrig/backlogtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestDoctorFailsOnlyForOldFailures(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.WithoutInbox(t)
		d.AddFailures("stripe", 30, 23*time.Hour+time.Minute)
		runSteps(t, d.DSN, []step{
			{"", "doctor", 0, "Findings: 0\n\nUNPROCESSED EVENTS\n\"stripe\": 30 unresolved failures (oldest 23h 1m)\n|idempotency list --failed"},
			{"", "doctor --json", 0, `"healthy": true|"findings": []|"unresolved_failures": 30|"dead_letters": 0|"state": "absent"`},
		})
		var out bytes.Buffer
		run(t.Context(), []string{"doctor", "--dsn", d.DSN}, &out, &out)
		if strings.Contains(out.String(), "inbox") {
			t.Errorf("got %q, want no mention of the inbox", &out)
		}

		d.AddFailures("paddle", 1, 25*time.Hour)
		runSteps(t, d.DSN, []step{{"", "doctor", exitFindings, `WARNING  old-failures|"paddle"|settle`}})
	})
}

func TestDoctorWarnsAboutTheInbox(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const age = 50*time.Hour + time.Minute
		d := backlogtest.New(t)
		d.AddRetrying("github", 2, age)
		runSteps(t, d.DSN, []step{{"", "doctor", 2, `Findings: 1|failing-messages|"github": 2 pending messages (oldest 2d 2h, 2 retrying)` + "\n"}})

		d.AddDue("github", 1, age)
		runSteps(t, d.DSN, []step{{"", "doctor", 2, "Findings: 2|WARNING  stalled-inbox|3 pending messages (oldest 2d 2h, 2 retrying, stalled for 2d 2h)"}})

		d.Process("github", nil)
		d.AddDeadLetters("z\u202e", 1, age)
		runSteps(t, d.DSN, []step{
			{"", "doctor", 2, "Findings: 2\n\nWARNING  dead-letters|" + `Source "z\u202e"|EVENTS` + "\n" + `"z\u202e": 1 dead letter (oldest 2d 2h)`},
			{"", "doctor --json", 2, `"healthy": false|"check": "dead-letters"|"source": "z\u202e"|"dead_letters": 1|"retrying_messages": 2`},
		})
	})
}

func TestDoctorFailsIfTheInboxIsForbidden(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.New(t)
		d.AddDeadLetters("github", 1, time.Hour)
		d.AddFailures("github", 1, time.Hour)
		runSteps(t, d.DSNOfReader("idempotency_keys"), []step{{"", "doctor", 2, "WARNING  inbox-table|WARNING  failures-table|denied"}})
		runSteps(t, d.DSNOfReader("idempotency_keys", "idempotency_keys_failures"), []step{
			{"", "doctor --json", 2, `"healthy": false|"check": "inbox-table"|"state": "unreadable"|"unresolved_failures": 1|"dead_letters": null`},
		})
	}, testdb.Server)
}

func TestDoctorFailsIfTheFailuresTableIsForbidden(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		runSteps(t, backlogtest.New(t).DSNOfReader("idempotency_keys", "idempotency_keys_inbox"), []step{
			{"", "doctor", 2, "WARNING  failures-table|denied|grant this role SELECT"},
			{"", "doctor --json", 2, `"healthy": false|"check": "failures-table",` + "\n" + `      "severity": "warning"`},
		})
	}, testdb.Server)
}

func TestDoctorPrintsOnlyTheMostUrgentSources(t *testing.T) {
	t.Parallel()
	var sources []triage.SourceBacklog
	for i := range 100 {
		sources = append(sources, triage.SourceBacklog{Source: fmt.Sprint("tenant-", i), Pending: 9})
	}
	sources = append(sources, triage.SourceBacklog{Source: "stalled", Pending: 1, Overdue: time.Hour}, triage.SourceBacklog{Source: "dead", Dead: 1})
	lines := strings.Split(strings.TrimSpace(formatUnprocessed(sources)), "\n")
	if len(lines) != 22 {
		t.Fatalf("got %q, want a heading, 20 sources and a note", lines)
	}
	for i, want := range map[int]string{1: `"dead": `, 2: `"stalled": `, 21: "And 82 more sources."} {
		if !strings.HasPrefix(lines[i], want) {
			t.Errorf("got line %d %q, want the prefix %q", i, lines[i], want)
		}
	}
}

func TestInboxThatRowLevelSecurityHidesIsNotEmpty(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.New(t)
		d.AddDeadLetters("github", 1, time.Hour)
		reader := d.DSNOfReader("idempotency_keys", "idempotency_keys_failures", "idempotency_keys_inbox")
		d.Exec("ALTER TABLE idempotency_keys_inbox ENABLE ROW LEVEL SECURITY")
		runSteps(t, reader, []step{
			{args: "stats", want: "were not counted|row-level security"},
			{args: "list --dead", status: exitFindings, want: "row-level security"},
			{args: "doctor", status: exitFindings, want: "inbox-schema|CREATE POLICY"},
		})
		d.Exec("CREATE POLICY everything ON idempotency_keys_inbox USING (true)")
		runSteps(t, reader, []step{{args: "list --dead", want: "1 dead letter"}})
	}, testdb.PostgreSQL)
}
