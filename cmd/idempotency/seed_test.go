package main

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// seedMessage is a row of the inbox. It is a dead letter unless it has a nextAttempt.
type seedMessage struct {
	source string
	id     string
	body   string
	err    string

	attempts    int
	failedAt    time.Time
	nextAttempt time.Time
	running     bool
	expired     bool
}

// seedInbox creates the inbox table, and inserts messages that were received at longAgo, a microsecond apart.
func seedInbox(t testing.TB, dsn string, messages ...seedMessage) {
	t.Helper()
	runSteps(t, dsn, []step{{args: "migrate up --inbox"}})
	timestamp := func(at time.Time) any {
		switch {
		case at.IsZero():
			return nil
		case testdb.Of(t).Has(testdb.PostgreSQL):
			return at
		}
		return at.UTC().Format("2006-01-02 15:04:05.000000")
	}
	var rows []map[string]any
	for i, m := range messages {
		hash := sha256.Sum256([]byte(m.body))
		safeUntil := time.Now().Add(day)
		if m.expired {
			safeUntil = longAgo
		}
		rows = append(rows, map[string]any{
			"event_id": m.id, "source": m.source, "body_hash": hash[:], "run_at": timestamp(m.nextAttempt), "running": m.running,
			"attempts": m.attempts, "pauses": 0, "received_at": timestamp(longAgo.Add(time.Duration(i) * time.Microsecond)),
			"safe_until": timestamp(safeUntil), "failed_at": timestamp(m.failedAt), "last_error": m.err,
			"header": []byte("X-Event=push"), "body": []byte(m.body),
		})
	}
	db := testsql.Open(t, dsn).Session(&gorm.Session{Logger: logger.Discard})
	for batch := range slices.Chunk(rows, 200) {
		if err := db.Table("idempotency_keys_inbox").Create(batch).Error; err != nil {
			t.Fatal(err)
		}
	}
}

// seedEveryState stores an event of the source "shop" for each state but in flight. Its ID names the state.
func seedEveryState(t *testing.T, dsn string) {
	t.Helper()
	testsql.Exec(t, dsn, testsql.InsertKeys(t, testsql.Key{Source: "shop", EventID: "evt_processed", Digest: emptyObjectDigest, ClaimedAt: longAgo}))
	testsql.Exec(t, dsn, testsql.InsertFailures(t,
		testsql.Failure{Source: "shop", EventID: "evt_failed", Times: 2, First: longAgo, Last: longAgo.Add(2 * day), Reason: "no such customer"}))
	seedInbox(t, dsn,
		seedMessage{source: "shop", id: "evt_dead", attempts: 25, failedAt: longAgo.Add(3 * day), err: "Unsupported currency\nsecond line", body: `{"n":1}`},
		seedMessage{source: "shop", id: "evt_expired", attempts: 25, failedAt: longAgo.Add(day), err: "Unsupported currency", expired: true},
		seedMessage{source: "shop", id: "evt_waiting", attempts: 3, failedAt: longAgo.Add(day), err: "bank is down", nextAttempt: time.Now().Add(day)},
		seedMessage{source: "shop", id: "evt_running", attempts: 1, running: true, nextAttempt: time.Now().Add(time.Hour)},
		seedMessage{source: "shop", id: "evt_stalled", nextAttempt: longAgo},
	)
}

// seedKeysReader creates a role that may read only the keys and the failures, and returns its DSN.
func seedKeysReader(t *testing.T, dsn string) string {
	t.Helper()
	role := fmt.Sprintf("reader_%x", sha256.Sum256([]byte(dsn)))[:24]
	if testdb.Of(t).Has(testdb.PostgreSQL) {
		testsql.Exec(t, dsn, "CREATE ROLE "+role+"; GRANT SELECT ON idempotency_keys, idempotency_keys_failures TO "+role)
		t.Cleanup(func() { testsql.Exec(t, dsn, "DROP OWNED BY "+role+"; DROP ROLE "+role) })
		if strings.Contains(dsn, "?") {
			return dsn + "&role=" + role
		}
		return dsn + "?role=" + role
	}
	user := "'" + role + "'@localhost"
	testsql.Exec(t, dsn, "CREATE USER "+user+"; GRANT SELECT ON idempotency_keys TO "+user+"; GRANT SELECT ON idempotency_keys_failures TO "+user)
	t.Cleanup(func() { testsql.Exec(t, dsn, "DROP USER "+user) })
	return strings.Replace(dsn, "root", role, 1)
}

// captured is the result of a command whose two outputs are kept apart.
type captured struct {
	status int
	stdout string
	stderr string
}

func captureStreams(t *testing.T, dsn string, args ...string) captured {
	t.Helper()
	var stdout, stderr bytes.Buffer
	status := run(t.Context(), append(args, "--dsn", dsn), &stdout, &stderr)
	return captured{status: status, stdout: stdout.String(), stderr: stderr.String()}
}

// decode requires exit status 0, and parses stdout as JSON.
func (c captured) decode(t *testing.T, target any) {
	t.Helper()
	if err := json.Unmarshal([]byte(c.stdout), target); err != nil || c.status != 0 {
		t.Fatalf("got %+v (%v), want status 0 and JSON", c, err)
	}
}

// captureAt80Columns returns what list or show prints to a terminal. It fails if a line is wider, or has a control
// character. Suggested commands, which are never wrapped, are on stderr.
func captureAt80Columns(t *testing.T, dsn string, command *cobra.Command, args ...string) string {
	t.Helper()
	var out bytes.Buffer
	command.SilenceUsage = true
	command.SetArgs(append(args, "--dsn", dsn))
	command.SetOut(&out)
	command.SetErr(io.Discard)
	_ = command.ExecuteContext(t.Context()) // Other tests check the exit status.
	for line := range strings.SplitSeq(out.String(), "\n") {
		if displayWidth(line) > 80 || sanitize.Text(line) != line {
			t.Errorf("%q: got the line %q, want safe text of at most 80 columns", args, line)
		}
	}
	return out.String()
}

// seedHostileText would clear the screen, reverse the text and overwrite its line.
const seedHostileText = "\x1b[2J\u202e\u009b\r"
