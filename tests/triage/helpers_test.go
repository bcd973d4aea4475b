// These are the tests of package triage, on every database. The CLI and the web UI have their own.
package triage_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/testrig/parallel"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestMain(m *testing.M) { parallel.Main(m) }

const everything = triage.Failures | triage.DeadLetters | triage.Waiting

// seedTime is when the oldest seeded event failed.
var seedTime = time.Date(2026, time.March, 1, 0, 0, 0, 0, time.UTC)

// app is an application and its operator.
type app struct {
	triage.Triage

	t     testing.TB
	ctx   context.Context
	db    *gorm.DB
	inbox *inbox.Inbox

	// bodyBytes is the size of a seeded payload.
	bodyBytes int
}

// eachDatabase runs a test on each selected database. If there is a Citus cluster, it also runs it there, with and
// without a distributed failures table.
func eachDatabase(t *testing.T, test func(t *testing.T, a *app)) {
	t.Helper()
	testdb.Each(t, func(t *testing.T) { test(t, newApp(t, testdb.Of(t))) })
	for name, tables := range map[string][]string{"Citus": {"inbox"}, "Citus with failures": {"inbox", "failures"}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a := newApp(t, testdb.Citus(t))
			for _, table := range tables {
				a.exec("SELECT create_distributed_table('idempotency_keys_" + table + "', 'event_id', shard_count => 4)")
			}
			test(t, a)
		})
	}
}

// newApp returns an app on a new database, with the inbox table.
func newApp(t testing.TB, database testdb.Database) *app {
	t.Helper()
	return openApp(t, database.Dialector(database.InboxDSN(t)))
}

func newAppWithoutInbox(t testing.TB, database testdb.Database) *app {
	t.Helper()
	return openApp(t, database.Dialector(database.DSN(t)))
}

func openApp(t testing.TB, dialector gorm.Dialector) *app {
	t.Helper()
	db, err := gorm.Open(dialector, &gorm.Config{Logger: logger.Discard})
	requireNoError(t, err)
	pool, err := db.DB()
	requireNoError(t, err)
	t.Cleanup(func() { _ = pool.Close() })
	requireNoError(t, db.Use(idempotency.New(testdb.Configure(t, idempotency.Config{StoreErrorText: true}))))
	in, err := inbox.New(db, inbox.Config{Backoff: func(int) time.Duration { return time.Hour }})
	requireNoError(t, err)
	target, err := triage.Of(db)
	requireNoError(t, err)
	return &app{Triage: target, t: t, ctx: t.Context(), db: db, inbox: in}
}

func (a *app) exec(query string) {
	a.t.Helper()
	requireNoError(a.t, a.db.Exec(query).Error)
}

// failCall fails a call outside the inbox, and waits until the failure is recorded.
func (a *app) failCall(source, id, text string) {
	a.t.Helper()
	_, err := idempotency.Do(a.db, source, id, nil, func(*gorm.DB) error { return errors.New(text) })
	wantEqual(a.t, "the error of the call", fmt.Sprint(err), text)
	a.awaitFailure(source, id, text)
}

func (a *app) awaitFailure(source, id, text string) {
	a.t.Helper()
	selection := triage.Selection{Kinds: triage.Failures, Source: source, EventID: id, ErrorContains: text}
	for deadline := time.Now().Add(time.Minute); a.count(selection).Total() == 0; time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			a.t.Fatalf("the failure of %s was not recorded", id)
		}
	}
}

// numbers returns a FROM item with the column n, from 0 to count-1. count is at most a million.
func numbers(count int) string {
	digit := "(SELECT 0 AS d"
	for d := 1; d <= 9; d++ {
		digit += fmt.Sprint(" UNION ALL SELECT ", d)
	}
	var terms, tables []string
	for weight := 1; weight < count || weight == 1; weight *= 10 {
		terms = append(terms, fmt.Sprintf("d%[1]d.d * %[1]d", weight))
		tables = append(tables, fmt.Sprintf("%s) AS d%d", digit, weight))
	}
	sum := strings.Join(terms, " + ")
	return fmt.Sprintf("(SELECT %s AS n FROM %s WHERE %s < %d) AS numbers", sum, strings.Join(tables, ", "), sum, count)
}

// seed has the SQL expressions for row n of a seeded table. Its ID is 1000000+n, its source "s0", "s1" or "s2", and its
// error "error 0" to "error 4". Each thousand rows failed at the same time, a second after the previous thousand.
type seed struct{ id, source, failedAt, text, hash, body string }

func (a *app) seed() seed {
	s := seed{
		id:     "CONCAT('', 1000000 + n)",
		source: "CONCAT('s', n % 3)",
		text:   "CONCAT('error ', n % 5)",
		hash:   "UNHEX(REPEAT('01', 32))",
		body:   fmt.Sprintf("REPEAT('x', %d)", a.bodyBytes),
	}
	start := seedTime.Format(time.DateTime)
	switch a.db.Name() {
	case "postgres":
		s.failedAt = "timestamptz '" + start + "Z' + n / 1000 * interval '1 second'"
		s.hash = "decode(repeat('01', 32), 'hex')"
		s.body += "::bytea"
	case "mysql":
		s.failedAt = "'" + start + "' + INTERVAL (n DIV 1000) SECOND"
	default:
		s.failedAt = "datetime('" + start + "', (n / 1000) || ' seconds') || '.000000'"
		s.hash = "X'" + strings.Repeat("01", 32) + "'"
		s.body = fmt.Sprintf("zeroblob(%d)", a.bodyBytes)
	}
	return s
}

func (a *app) seedDeadLetters(count int) {
	a.t.Helper()
	s := a.seed()
	a.exec(`INSERT INTO idempotency_keys_inbox
		(event_id, source, body_hash, running, attempts, pauses, received_at, failed_at, last_error, header, body)
		SELECT ` + strings.Join([]string{s.id, s.source, s.hash, "FALSE, 25, 0", s.failedAt, s.failedAt, s.text, "''", s.body}, ", ") +
		" FROM " + numbers(count) + " ORDER BY n")
}

// seedFailures puts "f" before each ID.
func (a *app) seedFailures(count int) {
	a.t.Helper()
	s := a.seed()
	a.exec(`INSERT INTO idempotency_keys_failures (event_id, source, times, first_at, last_at, reason)
		SELECT ` + strings.Join([]string{"CONCAT('f', " + s.id + ")", s.source, "1", s.failedAt, s.failedAt, s.text}, ", ") + " FROM " + numbers(count))
}

func (a *app) count(selection triage.Selection) triage.Summary {
	a.t.Helper()
	summary, err := a.Count(a.ctx, selection, nil)
	requireNoError(a.t, err)
	return summary
}

func (a *app) backlog() triage.Backlog {
	a.t.Helper()
	backlog, err := a.Backlog(a.ctx)
	requireNoError(a.t, err)
	return backlog
}

func (a *app) wantRetry(selection triage.Selection, options triage.RetryOptions, want triage.Counts) {
	a.t.Helper()
	done, err := a.Retry(a.ctx, selection, options)
	requireNoError(a.t, err)
	wantEqual(a.t, "the result of Retry", done, want)
}

func (a *app) wantDiscard(selection triage.Selection, want triage.Counts) {
	a.t.Helper()
	done, err := a.Discard(a.ctx, selection, nil)
	requireNoError(a.t, err)
	wantEqual(a.t, "the result of Discard", done, want)
}

func requireNoError(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func wantEqual[T comparable](t testing.TB, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("%s: got %+v, want %+v", what, got, want)
	}
}

func wantIDs(t testing.TB, events []triage.Event, want ...string) {
	t.Helper()
	var got []string
	for _, event := range events {
		got = append(got, event.Key.EventID)
	}
	if !slices.Equal(got, want) {
		t.Errorf("got the events %q, want %q", got, want)
	}
}
