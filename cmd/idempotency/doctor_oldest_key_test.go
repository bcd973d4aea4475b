package main

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/backlogtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// A cleanup job deletes the keys after a day, although the provider retries for three.
func TestDoctorFindsKeysThatAreDeletedTooEarly(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const check = "doctor --retention 30d --source stripe=30d/3d"
		const deleteAll = "DELETE FROM idempotency_keys WHERE source = 'stripe';"
		runSteps(t, testdb.Of(t).DSN(t), []step{
			{durableCommits(t) + expiringKeys(t, "stripe", 29, 30) + expiringKeys(t, "shop", 29, 30), check + " --strict", 0,
				"Findings: 0\n\nOLDEST KEYS\n\"stripe\": oldest key 29d 0h, retry horizon 3d 0h\n"},

			{deleteAll + expiringKeys(t, "stripe", 1, 30), check, 0,
				"Findings: 0|\"stripe\": oldest key 1d 0h, retry horizon 3d 0h|NOTE  deleted-early|late retries|--strict"},
			{"", check + " --json", 0, `"healthy": true|"oldest_key_seconds": 86|"retry_horizon_seconds": 259200|"note": "A source has no key`},
			{"", check + " --strict", 2, "Findings: 1\n\nCRITICAL  deleted-early\n|found: 1 of 1.|\nFix: "},
			{"", check + " --strict --json", 2, `"healthy": false|"check": "deleted-early"|"severity": "critical"`},
			{"", "doctor --source stripe=30d/3d --source shop=30d/3d --strict", 2, "CRITICAL  deleted-early|found: 1 of 2."},
			{"", "doctor --source stripe=30d/23h --strict", 0, "Findings: 0"},

			{deleteAll, check, 0, "Findings: 0|\"stripe\": no keys, retry horizon 3d 0h|NOTE  deleted-early"},
			{"", check + " --strict", 2, "CRITICAL  deleted-early"},
			{"", check + " --strict --table missing", 2, "CRITICAL  deleted-early|\"stripe\": oldest key unknown|NOT CHECKED  deleted-early"},
			{"", "doctor --json", 0, `"oldest_keys": []`},
		})
	})
}

func TestStrictDoctorNeedsAHorizon(t *testing.T) {
	t.Parallel()
	const want = `--source NAME=AGE/HORIZON|Run "idempotency doctor --help" for usage.`
	runSteps(t, "unused.db", []step{
		{"", "doctor --strict", 1, want},
		{"", "doctor --strict --retention 30d --source stripe=30d", 1, want},
	})
}

// The textfile collector rejects a file that has a series twice.
func TestStrictDoctorReportsDeletedEarlyOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.WithoutInbox(t)
		d.AddKeys("stripe", 20*day, 19*day, 18*day)
		d.AddKeys("shop", day)
		const check = "doctor --retention 30d --source stripe=30d/3d"
		runSteps(t, d.DSN, []step{
			{"ANALYZE idempotency_keys", check, 0, "Findings: 0"},
			{"DELETE FROM idempotency_keys WHERE source = 'stripe'", check, 2, "Findings: 1\n\nCRITICAL  deleted-early|ANALYZE"},
			{"", "doctor --source stripe=30d/3d", 0, "NOT CHECKED  deleted-early|requires --retention"},
			{"", check + " --strict", 2, "Findings: 1\n\nCRITICAL  deleted-early|\"stripe\": no keys"},
		})
	}, testdb.PostgreSQL)
}

// With a source per tenant, the text must still show the one that has lost its keys.
func TestDoctorListsYoungSourcesFirst(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		args := []string{"doctor", "--dsn", dsn, "--retention", "30d", "--source", "young=30d/3d"}
		seed := durableCommits(t)
		for n := range maxDiagnosedSources {
			source := fmt.Sprint("tenant-", n)
			seed += expiringKeys(t, source, 5, 30)
			args = append(args, "--source", source+"=30d/3d")
		}
		testsql.Exec(t, dsn, seed)

		var out bytes.Buffer
		status := run(t.Context(), args, &out, &out)
		text := out.String()
		if status != 0 || !strings.Contains(text, "OLDEST KEYS\n\"young\": no keys") || !strings.Contains(text, "And 1 more source.") {
			t.Errorf("got status %d, want 0 and the young source first\n%s", status, text)
		}
		if strings.Contains(text, "NOT CHECKED  deleted-early") {
			t.Errorf("got deleted-early as not checked, although it was\n%s", text)
		}
	})
}
