//go:build exhaustive

package main

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/internal/tooling/dsn"
	"github.com/gorm-idempotency/idempotency/internal/triage"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// One query reads at most triage.MaxScanned events. A list either continues, or says that it has stopped.
func TestListBeyondOneSearch(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		const many = triage.MaxScanned + 1
		seedInbox(t, dsn,
			seedMessage{source: "shop", id: "rare_dead", failedAt: longAgo.Add(time.Hour), err: "rare"},
			seedMessage{source: "shop", id: "rare_pending", failedAt: longAgo, err: "rare", nextAttempt: longAgo.Add(day)},
			seedMessage{source: "shop", id: "common", failedAt: longAgo.Add(day), err: "common"},
			seedMessage{source: "shop", id: "common", nextAttempt: longAgo, body: "pending"},
		)
		seedCopies(t, dsn, "common")
		testsql.Exec(t, dsn, testsql.InsertFailures(t, testsql.Failure{Source: "shop", EventID: "rare_failure", Last: longAgo, Reason: "rare"}))
		runLookups(t, dsn, []lookupCase{
			{args: words("list", "--dead", "-n", "1"), want: words("Older events were not counted. At least 10,000 dead letters", "More events match")},
			{args: words("list", "--failed", "--error", "rare"), want: words("rare_failure", "stopped at 2026-01-03", "--since"), unwanted: words("rare_dead")},
			{args: words("list", "--dead", "--error", "rare"), want: words("stopped at"), unwanted: words("No dead letters")},
			{args: words("list", "--failed", "--error", "rare", "--since", "2026-01-01"), unwanted: words("stopped"),
				want: words("rare_dead", "rare_failure", "\n1 failure and 1 dead letter, by reason:\n  2  rare\n")},
			{args: words("list", "--pending", "--error", "rare"), want: words("The search stopped"), unwanted: words("No pending")},
		})
		var listed []struct{}
		captureStreams(t, dsn, "list", "--failed", "--json", "-n", "100000").decode(t, &listed)
		if len(listed) != many+2 {
			t.Errorf("got %d events, want %d", len(listed), many+2)
		}
	})
}

// interruptingContext cancels itself when it is consulted after a condition has become true.
type interruptingContext struct {
	context.Context

	cancel    context.CancelFunc
	condition func() bool
}

func (c interruptingContext) Done() <-chan struct{} {
	if c.Err() == nil && c.condition() {
		c.cancel()
	}
	return c.Context.Done()
}

func TestInterruptedChangeCanBeRunAgain(t *testing.T) {
	t.Parallel()
	const total = store.MaxBatchSize + 10
	forRetryAndDiscard(t, func(i *incident, command string) {
		i.addDeadLetters(total)
		const deadLetters = "idempotency_keys_inbox WHERE run_at IS NULL"
		ctx, cancel := context.WithCancel(i.t.Context())
		defer cancel()
		afterFirstBatch := interruptingContext{Context: ctx, cancel: cancel, condition: func() bool { return i.count(deadLetters) < total }}
		var out bytes.Buffer
		status := run(afterFirstBatch, words(command, "--all", "--yes", "--dsn", i.dsn), &out, &out)
		left := i.count(deadLetters)
		if status != exitInterrupted || left == 0 || left == total {
			i.t.Fatalf("%s: got status %d and %d dead letters, want 130 and a part of them\n%s", command, status, left, &out)
		}
		report := words("interrupted", quantity(int64(total-left), "dead letter"), "run the command again")
		lookupCase{args: words(command), want: report}.checkOutput(i.t, out.String())

		i.run(lookupCase{args: words(command, "--all", "--yes"), want: words("Found " + quantity(int64(left), "dead letter"))})
		i.assertState(map[string]incidentState{"retry": {pending: total}, "discard": {}}[command])
	})
}

func TestCommandsWhileTheApplicationWrites(t *testing.T) {
	onSQLite(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "shop.db")
		createDatabase(t, path, "WAL")
		release := testsql.HoldKey(t, path, "shop", "held")

		impatient := path + "?_busy_timeout=1"
		runSteps(t, impatient, stepsFor(readingCommands, 0, ""))
		runSteps(t, impatient, []step{
			{"", "forget shop evt_1 --yes", 1, "database is locked|busy_timeout"},
			{"", "sweep", 0, "0 keys deleted|holds a lock"},
		})
		// retain retries a locked batch for half a minute before it fails.
		runStepsWithFrozenClock(t, impatient, []step{{"", "retain --source shop --retention 2d --yes", 1, "database is locked|busy_timeout"}})

		// The commands must succeed whenever the writer commits. The delay only makes it likely that they have to wait.
		time.AfterFunc(300*time.Millisecond, release)
		var all sync.WaitGroup
		for _, s := range []step{
			{"", "forget shop evt_1 --yes", 0, "Deleted the key"},
			{"", "retain --source shop --retention 2d --yes", 0, `keys of source "shop"`},
			{"", "migrate down --yes", 0, "00002_"},
		} {
			all.Go(func() { runSteps(t, path, []step{s}) })
		}
		all.Wait()
	})
}

func TestMySQLDSNWithThePortOfPostgreSQL(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	server, err := dsn.Parse(gormtest.DSN(t))
	if err != nil {
		t.Fatal(err)
	}
	network, address := pgconn.NetworkAddress(server.Host, server.Port)
	runSteps(t, "app@"+network+"("+address+")/shop", []step{{"", "stats", 1, "the DSN is for MySQL, but the server is PostgreSQL"}})
}

// For each provider, package webhook accepts the command's signatures. Each run sends a new event, which is processed
// once.
func TestDeliverToEachSender(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	type effect struct{ Event string }
	db := gormtest.Open(t)
	if err := db.AutoMigrate(&effect{}); err != nil {
		t.Fatal(err)
	}
	endpoints := http.NewServeMux()
	server := httptest.NewServer(endpoints)
	defer server.Close()
	senders := map[string]webhook.Sender{
		"stripe":   webhook.Stripe(secret),
		"github":   webhook.GitHub(secret),
		"shopify":  webhook.Shopify(secret),
		"slack":    webhook.Slack(secret),
		"standard": webhook.StandardWebhooks("standard", secret),
		"svix":     webhook.StandardWebhooks("svix", secret),
		"gitlab":   webhook.GitLab(secret),
		"paddle":   webhook.Paddle(secret),
		"square":   webhook.Square("https://example.com/square", secret),
		"twilio":   webhook.Twilio("https://example.com/twilio", secret),
	}
	for name, sender := range senders {
		endpoints.Handle("/"+name, webhook.Handler(db, sender, func(tx *gorm.DB, event webhook.Event) error {
			return tx.Create(&effect{Event: event.Source}).Error
		}))
	}
	owner := func(r *http.Request) string { return strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer ") }
	endpoints.Handle("/api", webhook.IdempotencyKey(db, owner)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_ = db.WithContext(r.Context()).Create(&effect{Event: "api"})
		http.Error(w, "no such order", http.StatusNotFound) // This response is stored and replayed.
	})))
	file := payloadFile(t, `{"id": "evt_1", "n": 9007199254740993}`)
	for name := range eventTemplates {
		effects := func() (count int64) {
			db.Model(&effect{}).Where("event = ?", name).Count(&count)
			return count
		}
		signedURL := "https://example.com/" + name
		for n, flags := range [][]string{{"--times", "9"}, {"--body", file}, {"--id", "evt_2"}} {
			out := deliverTo(t, 0, server.URL+"/"+name, append(flags, "--sender", name, "--secret", secret, "--signed-url", signedURL)...)
			if !strings.Contains(out, "PASSED: 1 first response and ") || effects() != int64(n+1) {
				t.Errorf("%s %q: got %d effects, want %d\n%s", name, flags, effects(), n+1, out)
			}
		}
		out := deliverTo(t, 0, server.URL+"/"+name, "--id", "evt_2", "--sender", name, "--secret", secret, "--signed-url", signedURL)
		if !strings.Contains(out, "processed before this run") || effects() != 3 {
			t.Errorf("%s: got %d effects, want 3\n%s", name, effects(), out)
		}
	}
}

// A DSN can end up in any argument, and most errors quote their argument.
func TestMisplacedDSNIsNotPrinted(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		database := testdb.Of(t).DSN(t)
		testsql.Exec(t, database, keys(t, "shop", 0))
		closed := closedAddress(t)
		for _, misplaced := range []string{
			"postgres://app:secret@" + closed + "/shop?sslmode=disable",
			` "mysql://app:secret@` + closed + `/shop"`,
			"app:secret@tcp(" + closed + ")/shop",
			"host=127.0.0.1 password='secret x' dbname=shop",
		} {
			var cases []lookupCase
			for _, line := range []string{
				"show DSN", "show shop DSN", "show DSN evt_1", "show evt_1 --source=DSN", "show evt_1 --body DSN", "show --source --dsn DSN",
				"forget shop DSN", "forget DSN evt_1", "retain --retention 9d --yes --source DSN", "stats --table DSN", "sweep --source DSN",
				"list DSN", "list --source DSN", "list --failed --source DSN",
			} {
				c := lookupCase{status: 1, want: words("[redacted]", "use --dsn"), unwanted: words("secret")}
				for word := range strings.FieldsSeq(line) {
					c.args = append(c.args, strings.ReplaceAll(word, "DSN", misplaced))
				}
				if c.args[0] == "list" { // An empty list is not an error.
					c.status = 0
				}
				cases = append(cases, c)
			}
			runLookups(t, database, cases)
		}

		const storedID = "postgres://app:other@db/shop"
		testsql.Exec(t, database, testsql.InsertKeys(t, testsql.Key{Source: "shop", EventID: storedID, ClaimedAt: longAgo}))
		runSteps(t, database, []step{{"", "show shop " + storedID, 0, storedID}})
	})
}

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

func TestInvalidSelectionChangesNothing(t *testing.T) {
	t.Parallel()
	forRetryAndDiscard(t, func(i *incident, command string) {
		i.deliver("shop", "bug", "evt_1", "both")
		i.deliver("stripe", "bug", "both")
		i.deliver("github", "bug", "guid 1", "guid 2")
		i.addFailure("shop", "direct", "timeout")
		for _, c := range []struct{ args, want []string }{
			{nil, words("requires an event", "--all")},
			{words("--all=false"), words("requires an event")},
			{words("--source", "", "--all"), words("--source", "the value is empty")},
			{words("--source", "shop", "--error", " "), words("--error", "the value is empty")},
			{words("--source", "shop", "--since", ""), words("--since", "the value is empty")},
			{words("--source", "shop", "--until="), words("--until", "the value is empty")},
			{words("--source", "shop", "--source", "stripe"), words("only one value")},
			{words("--error", "--dry-run"), words("--error", "the value is missing")},
			{words("--error", "-y"), words("--error", "the value is missing")},
			{words("shop", ""), words("the event ID is empty")},
			{words("", "evt_1"), words("the source is empty")},
			{words("shop"), words(`"shop" is a source`, "--source")},
			{words("evt_1", "--all"), words("an event or a selection")},
			{words("--error", "bug", "report"), words(`both "report" and a selection`, "quote a value")},
			{words("github", "guid", "1"), words("quote an ID")},
			{words("--since", "1h", "--until", "2h"), words("must be later than --since")},
			{words("--since", "2999-01-01"), words("is in the future")},
			{words("--source", "Shop"), words(`unknown source "Shop"`, `Did you mean "shop"?`)},
			{words("--source", "shop", "--error", "%"), words("there are no dead letters", `"shop" and an error that contains "%"`)},
			{words("evt_404"), words(`event "evt_404" was not found`, "A discarded event leaves no record")},
			{words("evt"), words("was not found")},
			{words("both"), words(command+" shop both\n", command+" stripe both\n", "matches several events")},
			{words("github", "guid"), words(command+" github 'guid ", command+" github 'guid ", "matches several events")},
		} {
			i.run(lookupCase{args: append(words(command, "--yes"), c.args...), status: exitFailed, want: c.want})
		}
		i.run(
			lookupCase{args: words(command, "--all"), status: exitFailed, want: words("Found 5 dead letters", "rerun with --yes")},
			lookupCase{args: words(command, "--all", "--yes", "--dry-run"), want: words("Found 5 dead letters", "Nothing was changed")},
			lookupCase{args: words(command, "--all", "--yes", "--table", "other"), status: exitFindings, want: words("other")},
		)
		i.assertState(incidentState{dead: 5, failures: 1})
	})
}

func TestDiscardRequiresTheStoredIDAfterAnIncompleteSearch(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		seedInbox(t, dsn,
			seedMessage{source: "shopify", id: "orders/paid E1", failedAt: longAgo},
			seedMessage{source: "shopify", id: "other", failedAt: longAgo.Add(day)},
			seedMessage{source: "shopify", id: "orders/create E1", failedAt: longAgo.Add(2 * day)},
		)
		seedCopies(t, dsn, "other")
		runLookups(t, dsn, []lookupCase{
			{args: words("discard", "--yes", "shopify", "E1"), status: exitFailed, want: words("'orders/create E1'", "search was incomplete")},
			{args: words("discard", "--yes", "shopify", "orders/create E1"), want: words("1 dead letter")},
		})
	})
}

func TestDSNWithQuotesAndClientParameters(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		testsql.Exec(t, dsn, durableCommits(t)+expiringKeys(t, "shop", 3, 7))
		steps := stepsFor(slices.Concat(readingCommands, writingCommands), 0, "")
		const postgresParameters = "&binary_parameters=yes&pool_max_conns=10&TimeZone=Asia/Shanghai"
		typed := perDatabase(t, dsn+postgresParameters, strings.Replace(dsn, "@tcp(", "@(", 1), dsn)
		runSteps(t, ` "`+typed+`"`+"\r\n", steps)
	})
}

func TestLookupReportsSourceLimit(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		rows := make([]testsql.Key, store.MaxSources+1)
		for i := range rows {
			rows[i] = testsql.Key{Source: fmt.Sprintf("s%04d", i), EventID: fmt.Sprintf("evt_%04d", i), ClaimedAt: time.Now()}
		}
		testsql.Exec(t, dsn, testsql.InsertKeys(t, rows...))
		const note = `Only the first 1000 sources, up to "s0999"`
		runLookups(t, dsn, []lookupCase{
			{args: words("show", "evt_0001"), want: words("s0001", note)},
			{args: words("show", "missing"), status: 1, want: words(note), unwanted: words("has not been processed")},
			{args: words("list", "evt_0001"), want: words("s0001", note)},
			{args: words("show", "s1000", "evt_1000"), unwanted: words(note)},
			{args: words("show", "s1000", "missing"), status: 1, want: words("was not found"), unwanted: words("unknown source")},
			{args: words("show", "other", "missing"), status: 1, want: words("unknown source", "s0019 and more.")},
		})
	})
}

func TestShowFindsMessageByProviderID(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		dead := func(source, id string) seedMessage {
			return seedMessage{source: source, id: id, attempts: 1, failedAt: longAgo, err: "bug", body: "body of " + id}
		}
		seedInbox(t, dsn, dead("github", deliveryGUID+" 4711"), dead("github", "twice 1"), dead("github", "twice 2"),
			dead("shopify", "orders/paid 98880550"), dead("shop", "order 12"), dead("shop", "shared"), dead("bank", "shared"))
		found := words(`"`+deliveryGUID+` 4711" of source "github"`, "dead letter", "is stored as")
		runLookups(t, dsn, []lookupCase{
			{args: words("show", deliveryGUID), status: 1, want: found},
			{args: words("show", "github", " "+deliveryGUID+"\n"), status: 1, want: found},
			{args: words("show", deliveryGUID, "--json"), status: 1, want: words(`"state": "dead_letter"`)},
			{args: words("show", deliveryGUID, "--payload"), want: words("body of " + deliveryGUID)},
			{args: words("show", "98880550"), status: 1, want: words(`"orders/paid 98880550"`, "dead letter")},
			{args: words("show", "twice"), status: 1, want: words("show github 'twice 1'", "several events"), unwanted: words("attempts")},
			{args: words("show", "twice", "--payload"), status: 1, want: words("show --payload github 'twice 1'"), unwanted: words("body of")},
			{args: words("show", "shared"), want: words("dead letter", "dead letter", "Several sources")},
			{args: words("show", "shared", "--payload"), status: 1, want: words("show --payload bank shared"), unwanted: words("body of")},
			{args: words("show", "shop", "order"), status: 1, want: words("show shop 'order 12'", "was not found"), unwanted: words("attempts")},
			{args: words("show", "github", "missing"), status: 1, want: words("was not found"), unwanted: words("unknown source")},
			{args: words("list", "github"), want: words("pass it as --source")},
			{args: words("show", "GitHub", "missing"), status: 1, want: words(`Did you mean "github"?`)},
			{args: words("show", "bad\xffid"), status: 1, unwanted: words("SQLSTATE")},
		})
	})
}

// seedCopies copies an event's messages to 10,000 other IDs, which is triage.MaxScanned.
func seedCopies(t *testing.T, dsn, id string) {
	t.Helper()
	const columns = "source, body_hash, run_at, running, attempts, pauses, received_at, safe_until, failed_at, last_error, header, body"
	const digits = "(SELECT 0 AS n UNION SELECT 1 UNION SELECT 2 UNION SELECT 3 UNION SELECT 4 " +
		"UNION SELECT 5 UNION SELECT 6 UNION SELECT 7 UNION SELECT 8 UNION SELECT 9)"
	testsql.Exec(t, dsn, fmt.Sprintf(`INSERT INTO idempotency_keys_inbox (event_id, %[1]s)
		SELECT a.n * 1000 + b.n * 100 + c.n * 10 + d.n, %[1]s
		FROM idempotency_keys_inbox, %[2]s a, %[2]s b, %[2]s c, %[2]s d WHERE event_id = '%[3]s'`, columns, digits, id))
}
