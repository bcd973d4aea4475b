package main

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

func TestStatsCountsUnprocessedEvents(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		runSteps(t, dsn, []step{
			{"", "stats", 0, "0 keys|No unresolved failures, pending messages or dead letters."},
			{"", "stats --json", 0, `"backlog": {|"state": "absent"`},
		})
		failedAt := time.Now().Add(-day - 90*time.Minute)
		testsql.Exec(t, dsn, testsql.InsertFailures(t, testsql.Failure{Source: "stripe", EventID: "evt_1", Last: failedAt, Reason: "bug"}))
		runSteps(t, dsn, []step{{"", "stats", 0, `0 keys|1   1d 1h        0       -         0     0       -  "stripe"|list --failed`}})

		seedInbox(t, dsn,
			seedMessage{source: "github", id: "1", failedAt: failedAt.Add(-day)},
			seedMessage{source: "github", id: "2", failedAt: failedAt},
			seedMessage{source: "a" + seedHostileText, id: "3", nextAttempt: longAgo},
		)
		runLookups(t, dsn, []lookupCase{{args: words("stats"), want: words(`2   2d 1h  "github"`, "Inbox.Run"), unwanted: words("\x1b", "\u202e")}})
		var stats statsJSON
		captureStreams(t, dsn, "stats", "--json").decode(t, &stats)
		var got []string
		for _, s := range stats.Backlog.Sources {
			got = append(got, fmt.Sprint(s.Failures, s.Pending, s.Dead, int(s.OldestFailure.Hours()), int(s.OldestDead.Hours()), s.OldestPending > day))
		}
		if want := words("0 1 0 0 0 true", "0 0 2 0 49 false", "1 0 0 25 0 false"); !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}

		runSteps(t, dsn, []step{
			{"DROP TABLE idempotency_keys_failures", "stats", 0, `?       ?|"github"|Failures were not counted|failures table idempotency_keys_failures is missing`},
			{"", "stats --json", 0, `"state": "unreadable"|"unresolved_failures": null|"dead_letters": 2`},
		})
	})
}

func TestStatsMarksLowerBounds(t *testing.T) {
	t.Parallel()
	var out bytes.Buffer
	command := &cobra.Command{}
	command.SetOut(&out)
	command.SetErr(&out)
	printBacklog(command, triage.Backlog{Sources: []triage.SourceBacklog{
		{Source: "large", Failures: 7, Dead: 100_000, Capped: true},
		{Source: "small", Pending: 9, Retrying: 4, Dead: 3},
	}})
	lookupCase{want: words(" 7 ", " 0 ", " 100,000+ ", `"large"`, " 9 ", " 4 ", " 3 ", `"small"`, "lower bound")}.checkOutput(t, out.String())
}
