package main

import (
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// These tests change the retention of a source whose provider retries for three days. The alert IdempotencyKeysDeletedEarly
// can fire only while the source's oldest key is younger than that, which is also when this command fails.
const checkOldestKey = "doctor --source adyen=90d/3d --strict"

// adyenKey returns SQL that inserts a key, as a process with the given retention has stored it.
func adyenKey(t *testing.T, id string, ageDays, retentionDays int) string {
	t.Helper()
	claimedAt := daysAgo(ageDays).Add(-time.Minute)
	retention := time.Duration(retentionDays) * day
	return testsql.InsertKeys(t, testsql.Key{Source: "adyen", EventID: id, Digest: emptyObjectDigest, ClaimedAt: claimedAt, Retention: retention})
}

func requireRetainHelp(t *testing.T, want string) {
	t.Helper()
	if help := strings.Join(strings.Fields(newRetain().Long), " "); !strings.Contains(help, want) {
		t.Errorf("want %q in the help:\n%s", want, help)
	}
}

func TestLengtheningARetentionAfterTheDeployKeepsKeysWithoutAnAlert(t *testing.T) {
	t.Parallel()
	requireRetainHelp(t, "after the last old process has stopped")
	testdb.Each(t, func(t *testing.T) {
		runSteps(t, testdb.Of(t).DSN(t), []step{
			{durableCommits(t) + adyenKey(t, "expired", 31, 30) + adyenKey(t, "old", 20, 30), checkOldestKey, 0, "oldest key 31d"},
			// Old and new processes overlap during the deploy.
			{adyenKey(t, "new_process", 0, 90) + adyenKey(t, "old_process", 0, 30), checkOldestKey, 0, "oldest key 31d"},
			{"", "sweep --json --source adyen=90d", 0, `"deleted": 0,`},
			{"", checkOldestKey, 0, "oldest key 31d"},

			{"", "retain --source adyen --retention 90d", 0, "3 keys"},
			{"", "sweep --json", 0, `"deleted": 0,`},
			{adyenKey(t, "later", 0, 90), checkOldestKey, 0, "oldest key 31d"},
		})
	})
}

func TestLengtheningARetentionBeforeTheDeployRaisesAFalseAlarm(t *testing.T) {
	t.Parallel()
	runSteps(t, testdb.Of(t).DSN(t), []step{
		{adyenKey(t, "old", 20, 30), "retain --source adyen --retention 90d", 0, "1 key"},
		{adyenKey(t, "old_process", 0, 30), checkOldestKey, 2, "CRITICAL  deleted-early"},
		{adyenKey(t, "new_process", 0, 90), checkOldestKey, 2, "CRITICAL  deleted-early"},
		{"", "retain --source adyen --retention 90d", 0, "1 key"},
		{"", checkOldestKey, 0, "oldest key 20d"},
	})
}

// Keys are updated in the order of their IDs, so the newest are last if the IDs increase.
func TestUnfinishedRetainRaisesAFalseAlarm(t *testing.T) {
	t.Parallel()
	requireRetainHelp(t, "run this command to completion")
	const firstBatch = `INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at, completed_at, expires_at)
		SELECT source, event_id || n, payload_digest, claimed_at, completed_at, expires_at FROM idempotency_keys, generate_series(1, 4999) AS n;`
	const rejectLastKey = "ALTER TABLE idempotency_keys ADD CONSTRAINT reject CHECK (event_id <> 'b') NOT VALID;"
	runSteps(t, testdb.Of(t).DSN(t), []step{
		{adyenKey(t, "a", 20, 30) + firstBatch + adyenKey(t, "b", 0, 30), checkOldestKey, 0, "oldest key 20d"},
		{rejectLastKey, "retain --source adyen --retention 90d", 1, "stopped after changing"},
		{"ALTER TABLE idempotency_keys DROP CONSTRAINT reject", checkOldestKey, 2, "CRITICAL  deleted-early"},
		{"", "retain --source adyen --retention 90d", 0, "1 key"},
		{"", checkOldestKey, 0, "oldest key 20d"},
	})
}

func TestShorteningARetentionNeedsRetainBeforeTheDeploy(t *testing.T) {
	t.Parallel()
	requireRetainHelp(t, "To shorten a retention, run this before the deploy")
	const retain = "retain --source adyen --retention 30d --yes"
	runSteps(t, testdb.Of(t).DSN(t), []step{
		{adyenKey(t, "old", 20, 90), retain, 0, "1 key"},
		{adyenKey(t, "old_process", 0, 90) + adyenKey(t, "new_process", 0, 30), checkOldestKey, 0, "oldest key 20d"},
	})
	runSteps(t, testdb.Of(t).DSN(t), []step{
		{adyenKey(t, "old", 20, 90) + adyenKey(t, "new_process", 0, 30), checkOldestKey, 2, "CRITICAL  deleted-early"},
		{"", retain, 0, "1 key"},
		{"", checkOldestKey, 0, "oldest key 20d"},
	})
}

func TestRetainQuestionStatesWhatASweepWillDelete(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		runSteps(t, testdb.Of(t).DSN(t), []step{
			{adyenKey(t, "old", 20, 30), "retain --source adyen --retention 1m", 1, "m means minutes|a retention of 30d|next sweep can delete the source's keys that are older than 1m"},
			{expiringKeys(t, "bank", 1, 90), "retain --source adyen --retention 30d", 0, "0 keys"},
		})
	})
}
