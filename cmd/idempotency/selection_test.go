package main

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// incident is an application with an inbox, whose handler has a bug until fix is called. A message's body is the text of
// its error. If that starts with "later", the message then waits for an hour. Otherwise it becomes a dead letter.
type incident struct {
	t     *testing.T
	dsn   string
	db    *gorm.DB
	inbox *inbox.Inbox
	fixed atomic.Bool
}

func newIncident(t *testing.T) *incident {
	t.Helper()
	return newIncidentOn(t, testdb.Of(t).InboxDSN(t))
}

func newIncidentOn(t *testing.T, dsn string) *incident {
	t.Helper()
	i := &incident{t: t, dsn: dsn, db: testsql.Open(t, dsn)}
	i.db.Logger = logger.Discard
	i.exec("CREATE TABLE effects (event_id varchar(100))")
	var err error
	i.inbox, err = inbox.New(i.db, inbox.Config{Backoff: i.backoff})
	i.check(err)
	for _, source := range words("github", "shop", "stripe") {
		i.inbox.Handle(source, i.handle)
	}
	return i
}

// backoff is zero after the fix, so that a conflict between two deliveries leaves no message waiting.
func (i *incident) backoff(int) time.Duration {
	if i.fixed.Load() {
		return 0
	}
	return time.Hour
}

func (i *incident) handle(tx *gorm.DB, message inbox.Message) error {
	switch {
	case i.fixed.Load():
		return tx.Exec("INSERT INTO effects VALUES (?)", message.ID).Error
	case bytes.HasPrefix(message.Body, []byte("later")):
		return errors.New(string(message.Body))
	}
	return idempotency.Permanent(errors.New(string(message.Body)))
}

func (i *incident) check(err error) {
	i.t.Helper()
	if err != nil {
		i.t.Fatal(err)
	}
}

func (i *incident) exec(statement string) {
	i.t.Helper()
	testsql.Exec(i.t, i.dsn, statement)
}

// add stores pending messages.
func (i *incident) add(source, body string, ids ...string) {
	i.t.Helper()
	i.check(i.db.Transaction(func(tx *gorm.DB) error {
		for _, id := range ids {
			if err := i.inbox.Add(tx, inbox.Message{Source: source, ID: id, Body: []byte(body)}); err != nil {
				return err
			}
		}
		return nil
	}))
}

// deliver stores messages, and processes all that are due.
func (i *incident) deliver(source, body string, ids ...string) {
	i.t.Helper()
	i.add(source, body, ids...)
	i.check(i.inbox.RunOnce(i.t.Context()))
}

// addDeadLetters is faster than deliver for many messages. The inbox must have no others.
func (i *incident) addDeadLetters(count int) {
	i.t.Helper()
	i.add("shop", "bug", incidentIDs(count)...)
	i.exec("UPDATE idempotency_keys_inbox SET run_at = NULL, failed_at = received_at, attempts = 1, last_error = 'bug'")
}

// addFailure records a failure outside the inbox.
func (i *incident) addFailure(source, id, reason string) {
	i.t.Helper()
	i.exec(testsql.InsertFailures(i.t, testsql.Failure{Source: source, EventID: id, Last: time.Now().Add(-time.Minute), Reason: reason}))
}

// backdate sets a column of a message to longAgo.
func (i *incident) backdate(column, id string) {
	i.t.Helper()
	i.exec(fmt.Sprintf("UPDATE idempotency_keys_inbox SET %s = %s WHERE event_id = '%s'", column, i.timeLiteral(longAgo), id))
}

func (i *incident) timeLiteral(at time.Time) string {
	return "'" + at.UTC().Format("2006-01-02 15:04:05.000000") + perDatabase(i.t, "Z", "", "") + "'"
}

func (i *incident) count(from string) (count int) {
	i.t.Helper()
	i.check(i.db.Raw("SELECT count(*) FROM " + from).Scan(&count).Error)
	return count
}

// incidentState counts the rows that retry and discard change.
type incidentState struct{ dead, pending, failures int }

func (i *incident) assertState(want incidentState) {
	i.t.Helper()
	got := incidentState{
		dead:     i.count("idempotency_keys_inbox WHERE run_at IS NULL"),
		pending:  i.count("idempotency_keys_inbox WHERE run_at IS NOT NULL"),
		failures: i.count("idempotency_keys_failures"),
	}
	if got != want {
		i.t.Errorf("got %+v, want %+v", got, want)
	}
}

// fixAndAssertEffects processes the due messages with the fixed handler. Exactly the given events must then have one row each.
func (i *incident) fixAndAssertEffects(ids ...string) {
	i.t.Helper()
	i.fixed.Store(true)
	i.check(i.inbox.RunOnce(i.t.Context()))
	for _, id := range ids {
		if got := i.count("effects WHERE event_id = '" + id + "'"); got != 1 {
			i.t.Errorf("%s: got %d rows, want 1", id, got)
		}
	}
	if got := i.count("effects"); got != len(ids) {
		i.t.Errorf("got %d rows, want %d", got, len(ids))
	}
}

func (i *incident) run(cases ...lookupCase) {
	i.t.Helper()
	runLookups(i.t, i.dsn, cases)
}

// runAndReply runs a command line. If the command asks a question, reply is called for the response.
func (i *incident) runAndReply(args string, reply func() string) (string, error) {
	var out bytes.Buffer
	root := newRoot(&out, bufio.NewWriter(io.Discard))
	root.SetArgs(append(strings.Fields(args), "--dsn", i.dsn))
	root.SetIn(&incidentKeyboard{text: sync.OnceValue(func() io.Reader { return strings.NewReader(reply() + "\n") })})
	root.SetOut(&out)
	root.SetErr(&out)
	err := root.ExecuteContext(i.t.Context())
	return out.String(), err
}

// incidentKeyboard decides on its text when it is first read.
type incidentKeyboard struct{ text func() io.Reader }

func (k *incidentKeyboard) Read(buffer []byte) (int, error) { return k.text().Read(buffer) }

func incidentIDs(count int) []string {
	ids := make([]string, count)
	for n := range ids {
		ids[n] = fmt.Sprint("evt_", n+1)
	}
	return ids
}

// forRetryAndDiscard runs a test for both commands, on every database.
func forRetryAndDiscard(t *testing.T, test func(i *incident, command string)) {
	t.Helper()
	testdb.Each(t, func(t *testing.T) {
		for _, command := range words("retry", "discard") {
			test(newIncident(t), command)
		}
	})
}

func TestSelectionMatchesAllOfItsFlags(t *testing.T) {
	t.Parallel()
	forRetryAndDiscard(t, func(i *incident, command string) {
		i.deliver("shop", "No Customer 7", "wanted", "old")
		i.deliver("shop", "timeout", "other_error")
		i.deliver("stripe", "no customer 8", "other_source")
		i.backdate("failed_at", "old")
		isDead := func(id string) bool {
			return i.count("idempotency_keys_inbox WHERE run_at IS NULL AND event_id = '"+id+"'") == 1
		}
		for _, c := range []struct {
			id    string
			flags []string
		}{
			{"wanted", words("--source", "shop", "--error", "no customer", "--since", "1h")},
			{"old", words("--until", longAgo.Format(time.DateOnly))},
		} {
			i.run(lookupCase{args: append(words(command, "--yes"), c.flags...), want: words("Found 1 dead letter:", "shop: No Customer 7")})
			if isDead(c.id) {
				i.t.Errorf("%s %q: %s is still a dead letter", command, c.flags, c.id)
			}
		}
		if !isDead("other_error") || !isDead("other_source") {
			i.t.Errorf("%s has changed an event that was not selected", command)
		}
	})
}

func TestConfirmationCoversOnlyWhatWasCounted(t *testing.T) {
	t.Parallel()
	forRetryAndDiscard(t, func(i *incident, command string) {
		i.deliver("shop", "bug", "counted")
		if out, err := i.runAndReply(command+" --all", func() string { return "n" }); err == nil || !strings.Contains(out, "[y/N]") {
			i.t.Errorf("%s: got error %v after a no, want a question and an error\n%s", command, err, out)
		}
		i.assertState(incidentState{dead: 1})

		out, err := i.runAndReply(command+" --all", func() string {
			i.deliver("shop", "bug", "late")
			return "y"
		})
		stillDead := i.count("idempotency_keys_inbox WHERE run_at IS NULL")
		if err != nil || stillDead != 1 || i.count("idempotency_keys_inbox WHERE run_at IS NULL AND event_id = 'late'") != 1 {
			i.t.Errorf("%s: got error %v and %d dead letters, want only the late one to remain\n%s", command, err, stillDead, out)
		}
	})
}

func TestCountListsTheMostFrequentErrorsAsText(t *testing.T) {
	t.Parallel()
	forRetryAndDiscard(t, func(i *incident, command string) {
		i.deliver("shop", "bad \x1b[2J name\nstack", "a", "b")
		i.deliver("stripe", "bad \x1b[2J name\nother stack", "c")
		for n, id := range incidentIDs(6) {
			i.deliver("shop", fmt.Sprint("no order: status ", 400+n), id)
		}
		i.run(
			lookupCase{
				args:     words(command, "--all", "--dry-run"),
				want:     words("Found 9 dead letters:\n  3  shop, stripe: bad ", "  1  shop: no order", "  2  with other errors\n"),
				unwanted: words("\x1b", "stack"),
			},
			lookupCase{
				args:     words(command, "--all", "--dry-run", "--json"),
				want:     words(`"dry_run": true`, `"failed": false`, `"error": "bad \u001b[2J name"`, `"count": 3`, `"matched"`, `"dead_letters": 9`, `"dead_letters": 0`),
				unwanted: words("Found", "Nothing was changed"),
			},
		)
	})
}

func TestRoleThatCannotReadTheInboxIsTold(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.deliver("shop", "bug", "evt_1")
		i.addFailure("shop", "direct", "timeout")
		const unreadable = "the inbox table idempotency_keys_inbox cannot be read"
		runLookups(t, seedKeysReader(t, i.dsn), []lookupCase{
			{args: words("retry", "--all", "-y"), status: exitFailed, want: words(unreadable), unwanted: words("no payload")},
			{args: words("retry", "evt_1", "-y"), status: exitFailed, want: words(unreadable)},
			{args: words("discard", "--all", "--dry-run"), want: words("Dead letters are not included", unreadable, "would discard 1 failure.")},
			{args: words("discard", "--all", "-y"), status: exitFailed, want: words("denied"), unwanted: words("Discarded")},
		})
		i.assertState(incidentState{dead: 1, failures: 1})
	}, testdb.Server)
}

func TestRetryAndDiscardOnCitus(t *testing.T) {
	t.Parallel()
	i := newIncidentOn(t, testdb.Citus(t).InboxDSN(t))
	i.exec("SELECT create_distributed_table('idempotency_keys_inbox', 'event_id', colocate_with => 'idempotency_keys')")
	i.deliver("github", "bug", "guid 1", "fixable")
	i.deliver("shop", "spam", "junk")
	i.addFailure("shop", "direct", "timeout")
	i.add("stripe", "good", "released")
	i.run(
		lookupCase{args: words("cancel", "--since", "1h", "--yes"), want: words("Cancelled 1 message.")},
		lookupCase{args: words("retry", "--error", "cancelled by an operator", "--yes"), want: words("Retried 1 dead letter.")},
		lookupCase{args: words("retry", "guid", "--yes"), want: words("Retried 1 dead letter.")},
		lookupCase{args: words("retry", "--error", "BUG", "--yes"), want: words("Retried 1 dead letter.")},
		lookupCase{args: words("discard", "--all", "--yes"), want: words("Discarded 1 dead letter and 1 failure.")},
	)
	i.fixAndAssertEffects("guid 1", "fixable", "released")
	i.assertState(incidentState{})
}
