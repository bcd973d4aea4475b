package inbox_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestMessageIsProcessedOnceAndDeleted(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.Handle(jobs, storeMessage)
		a.add("a", "b", "a")
		a.requireCounts(2, 0)
		a.requireOrders()

		a.runOnce()
		a.requireOrders("a", "b")
		a.requireEmpty()

		a.add("a")
		a.runOnce()
		a.requireOrders("a", "b")
		a.requireEmpty()
	})
}

func TestMessageUsesTheOrdinaryKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.Handle(jobs, storeMessage)
		do := func(id string) *idempotency.Result {
			result, err := idempotency.Do(a.db, jobs, id, job(id).Body, func(tx *gorm.DB) error { return createOrder(tx, id) })
			requireNoError(t, err)
			return result
		}

		a.add("by Do", "by the inbox")
		requireEqual(t, "replayed before the worker ran", do("by Do").Replayed, false)
		a.runOnce()
		requireEqual(t, "replayed after the worker ran", do("by the inbox").Replayed, true)
		a.requireOrders("by Do", "by the inbox")
		a.requireEmpty()
	})
}

func TestRunOnceProcessesTheOldestMessageFirst(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		var seen list[string]
		record := func(_ *gorm.DB, m inbox.Message) error {
			seen.add(m.ID)
			return nil
		}
		a.Handle(jobs, record)
		a.Handle("other", record)
		a.add("a", "c")
		requireNoError(t, a.Add(a.db, inbox.Message{Source: "other", ID: "b"}))
		for id, year := range map[string]int{"c": 2020, "b": 2021, "a": 2022} {
			a.exec(fmt.Sprintf("UPDATE idempotency_keys_inbox SET run_at = '%d-01-01 00:00:00.000000' WHERE event_id = '%s'", year, id))
		}
		a.runOnce()
		requireList(t, "messages", &seen, "c", "b", "a")
	})
}

func TestMessagesSurviveByteForByte(t *testing.T) {
	t.Parallel()
	everyByte := make([]byte, 256)
	for i := range everyByte {
		everyByte[i] = byte(i)
	}
	const source = "заказы '?' $1"
	messages := []inbox.Message{
		{ID: "no body"},
		{ID: "binary", Body: everyByte, Header: map[string][]string{"x-\xff\x00": {string(everyByte), "", "b", "a"}, "": {"?"}}},
		{ID: "header", Header: map[string][]string{"Name": {"a&b=c; %41+"}, "name": {""}}},
		{ID: "JSON", Body: []byte(`{"b": 1.0,  "a": "\u0000", "a": 2}`)},
		{ID: "large", Body: bytes.Repeat(everyByte, 4096)},
		{ID: "注文🧾", Body: []byte("é")},
		{ID: `'; -- \ ? $1 @name %`, Body: []byte(`'; -- \ ? $1 @name`)},
		{ID: strings.Repeat("é", 512)},
		{ID: "case"},
		{ID: "CASE"},
		{ID: "cäse"},
		{ID: "case "},
		{ID: "007"},
		{ID: "7"},
	}
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, singleAttempt())
		requireSame := func(got, want inbox.Message) {
			t.Helper()
			sameKey := got.Source == source && got.ID == want.ID
			if !sameKey || !bytes.Equal(got.Body, want.Body) || !maps.EqualFunc(got.Header, want.Header, slices.Equal) {
				t.Errorf("message %.20q changed: got source %q, ID %.20q, header %q and %d bytes", want.ID, got.Source, got.ID, got.Header, len(got.Body))
			}
		}
		var seen list[inbox.Message]
		a.Handle(source, func(_ *gorm.DB, m inbox.Message) error {
			seen.add(m)
			return errHandler
		})
		for _, m := range messages {
			m.Source = source
			requireNoError(t, a.Add(a.db, m))
		}
		a.runOnce()

		requireEqual(t, "handled messages", len(seen.all()), len(messages))
		for i, want := range messages {
			requireSame(seen.all()[i], want)
			letters := a.deadLetters(inbox.Filter{Source: source, ID: want.ID})
			requireEqual(t, "dead letters of "+want.ID, len(letters), 1)
			requireSame(letters[0].Message, want)
		}

		fixed := a.another(setup{})
		fixed.Handle(source, func(*gorm.DB, inbox.Message) error { return nil })
		fixed.retry(inbox.Filter{Source: source}, int64(len(messages)))
		fixed.runOnce()
		fixed.requireEmpty()
		requireEqual(t, "keys", fixed.count("idempotency_keys"), int64(len(messages)))
	})
}

func TestFailedMessageIsRetriedAfterItsBackoff(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{MaxAttempts: 5, Backoff: func(attempt int) time.Duration {
			if attempt == 2 {
				return time.Hour
			}
			return 0
		}}})
		var attempts list[int]
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			attempts.add(m.Attempt)
			if m.Attempt < 4 {
				return failAfterWrite(tx, m)
			}
			return storeMessage(tx, m)
		})
		a.add("a")
		a.runOnce()
		requireList(t, "attempts", &attempts, 1, 2)
		a.requireCounts(1, 0)
		a.requireOrders()

		a.add("a") // A duplicate resets neither the backoff nor the count.
		a.runOnce()
		requireList(t, "attempts", &attempts, 1, 2)

		a.makeDue()
		a.runOnce()
		requireList(t, "attempts", &attempts, 1, 2, 3, 4)
		a.requireOrders("a")
		a.requireEmpty()
	})
}

func TestHandlerReadsAttemptAndAge(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		var seen list[inbox.Message]
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			fromContext, _ := inbox.FromContext(tx.Statement.Context)
			seen.add(m)
			seen.add(fromContext)
			return nil
		})
		requireNoError(t, a.Add(a.db, inbox.Message{Source: jobs, ID: "a", Attempt: 9, Age: 9 * day})) // Add ignores both.
		a.setPast("received_at", 2*day)
		a.runOnce()

		requireEqual(t, "messages", len(seen.all()), 2)
		for _, m := range seen.all() {
			requireEqual(t, "ID", m.ID, "a")
			requireEqual(t, "attempt", m.Attempt, 1)
			requireEqual(t, "age", m.Age.Round(time.Hour), 2*day)
		}
		_, found := inbox.FromContext(t.Context())
		requireEqual(t, "found a message outside a handler", found, false)
	})
}

// panickyError is an error whose Error method panics, as that of a nil pointer often does.
type panickyError struct{ text string }

func (e *panickyError) Error() string { return e.text }

// failure is a way for a handler to fail.
type failure struct {
	fail      func() error
	attempts  int
	lastError string
}

// failures returns ways to fail that do not involve the inbox's database.
func failures(t *testing.T) map[string]failure {
	_, dialErr := net.Dial("unix", filepath.Join(t.TempDir(), "cache"))
	returns := func(err error) func() error { return func() error { return err } }
	return map[string]failure{
		"error":                 {returns(errHandler), 3, errHandler.Error()},
		"permanent":             {returns(idempotency.Permanent(errHandler)), 1, errHandler.Error()},
		"panic":                 {func() error { panic("out of range") }, 3, "out of range"},
		"Goexit":                {func() error { runtime.Goexit(); return nil }, 3, ""},
		"dial error":            {returns(dialErr), 3, "dial unix"},
		"lost connection":       {returns(io.ErrUnexpectedEOF), 3, "EOF"},
		"cancelled":             {returns(context.Canceled), 3, "canceled"},
		"deadline":              {returns(context.DeadlineExceeded), 3, "deadline"},
		"other event in flight": {returns(idempotency.ErrInFlight), 3, ""},
		"other schema":          {returns(idempotency.ErrSchema), 3, ""},
		"skip with an error":    {returns(errors.Join(idempotency.ErrSkip, errHandler)), 3, errHandler.Error()},
		"binary text":           {returns(errors.New("before \x00\xff after")), 3, "after"},
		"long text":             {returns(errors.New(strings.Repeat("é", 1<<17))), 3, "éé"},
		"nil pointer":           {returns((*panickyError)(nil)), 3, ""},
	}
}

// requireFailuresAreDeadLetters checks the inbox after the messages of failures, and then "healthy", have run.
func (a *app) requireFailuresAreDeadLetters(cases map[string]failure, runs *list[string]) {
	t := a.t
	t.Helper()
	a.requireOrders("healthy")
	a.requireCounts(0, int64(len(cases)))
	for _, letter := range a.deadLetters(inbox.Filter{}) {
		want := cases[letter.ID]
		ownRuns := len(slices.DeleteFunc(runs.all(), func(id string) bool { return id != letter.ID }))
		if letter.Attempts != want.attempts || ownRuns != want.attempts {
			t.Errorf("%s: got %d attempts and %d runs, want %d", letter.ID, letter.Attempts, ownRuns, want.attempts)
		}
		if letter.LastError == "" || !strings.Contains(letter.LastError, want.lastError) {
			t.Errorf("%s: got the error %.100q, want it to contain %q", letter.ID, letter.LastError, want.lastError)
		}
		requireEqual(t, "body", string(letter.Body), string(job(letter.ID).Body))
	}
}

// Decide pauses after several of these errors. The inbox must count them, or it would retry forever.
func TestEveryFailureEndsAsADeadLetter(t *testing.T) {
	t.Parallel()
	runners := map[string]func(a *app){
		"RunOnce": (*app).runOnce,
		"Run": func(a *app) {
			a.start()
			a.waitUntilNonePending()
		},
	}
	for name, run := range runners {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				a := newApp(t, setup{inbox: inbox.Config{Workers: 1, Backoff: constantBackoff(0), PollInterval: 10 * time.Millisecond}})
				cases := failures(t)
				var runs list[string]
				a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
					if err := storeMessage(tx, m); err != nil || m.ID == "healthy" {
						return err
					}
					runs.add(m.ID)
					return cases[m.ID].fail()
				})
				a.add(slices.Collect(maps.Keys(cases))...)
				a.add("healthy")
				run(a)
				a.requireFailuresAreDeadLetters(cases, &runs)
			})
		})
	}
}

func TestFailedStatementCountsAsAnAttempt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, immediateRetries())
		var attempts list[int]
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			attempts.add(m.Attempt)
			return tx.Exec("DELETE FROM missing_table").Error
		})
		a.add("a")
		a.runOnce()
		requireList(t, "attempts", &attempts, 1, 2, 3)
		requireContains(t, a.onlyDeadLetter().LastError, "missing_table")
	})
}

// deadlock fails as a statement does that the server has chosen as the victim of a deadlock.
func deadlock(t *testing.T, tx *gorm.DB) error {
	if testdb.Of(t).Has(testdb.MySQL) {
		return tx.Exec("SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213").Error
	}
	return tx.Exec("DO $$ BEGIN RAISE 'deadlock' USING ERRCODE = '40P01'; END $$").Error
}

func TestTransientFailuresAreNotCountedUpToALimit(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, singleAttempt())
		runs := make(map[string]int)
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			runs[m.ID]++
			if m.ID == "recovers" && runs[m.ID] > 5 {
				return storeMessage(tx, m)
			}
			return deadlock(t, tx)
		})
		a.add("recovers", "never recovers")
		a.drain()
		a.requireOrders("recovers")
		requireEqual(t, "dead letter", a.onlyDeadLetter().ID, "never recovers")
		requireEqual(t, "runs", runs["never recovers"], 25+1)
	}, testdb.Server)
}

func TestKeyInFlightElsewhereUsesNoAttempt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, singleAttempt())
		a.Handle(jobs, storeMessage, idempotency.WithWait(0))
		a.add("a")
		holder := a.another(setup{})
		held := newGate(t)
		result := inBackground(func() error {
			_, err := idempotency.Do(holder.db, jobs, "a", job("a").Body, func(*gorm.DB) error {
				held.pass()
				return errHandler
			})
			return err
		})
		receive(t, held.arrived)
		a.runOnce()
		a.requireCounts(1, 0)

		held.open()
		requireError(t, receive(t, result), errHandler)
		a.drain()
		a.requireOrders("a")
		a.requireEmpty()
	}, testdb.RowLocks)
}

func TestSkipDeletesTheMessageWithoutAKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			return errors.Join(storeMessage(tx, m), fmt.Errorf("not ours: %w", idempotency.ErrSkip))
		})
		a.add("a")
		a.runOnce()
		a.requireEmpty()
		a.requireOrders()
		requireEqual(t, "keys", a.count("idempotency_keys"), 0)
	})
}

func TestFailedCommitKeepsTheMessage(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, immediateRetries())
		a.exec("CREATE TABLE items (order_id bigint REFERENCES orders (id) DEFERRABLE INITIALLY DEFERRED)")
		a.Handle(jobs, func(tx *gorm.DB, _ inbox.Message) error { return tx.Exec("INSERT INTO items VALUES (404)").Error })
		a.add("a")
		a.runOnce()
		requireEqual(t, "attempts", a.onlyDeadLetter().Attempts, 3)
		requireEqual(t, "items", a.count("items"), 0)
	}, testdb.DeferredConstraints)
}

// shortTimeout is for tests in which a handler never returns in time. On a slow machine other attempts may time out too.
const shortTimeout = 200 * time.Millisecond

func TestHandlerThatTimesOutBecomesADeadLetter(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{MaxAttempts: 1, Timeout: shortTimeout}})
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			err := storeMessage(tx, m)
			<-tx.Statement.Context.Done()
			return err // Returning nil must not commit.
		})
		a.add("a")
		a.drain()
		a.requireOrders()
		requireEqual(t, "attempts", a.onlyDeadLetter().Attempts, 1)
	})
}

func TestMessageWithoutAHandlerWaits(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, singleAttempt())
		requireNoError(t, a.Add(a.db, inbox.Message{Source: "new", ID: "waits"}))
		a.runOnce()
		a.Handle(jobs, storeMessage)
		a.add("a")
		requireEqual(t, "unhandled messages", a.stats().Unhandled, 1)
		a.runOnce()
		a.requireOrders("a")
		a.requireCounts(1, 0)

		upgraded := a.another(singleAttempt())
		upgraded.Handle("new", storeMessage)
		requireEqual(t, "unhandled messages", upgraded.stats().Unhandled, 0)
		upgraded.runOnce()
		a.requireOrders("a", "waits")
	})
}

func TestDamagedHeaderDoesNotBlockOtherMessages(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, immediateRetries())
		a.Handle(jobs, storeMessage)
		a.add("damaged")
		a.exec("UPDATE idempotency_keys_inbox SET header = body_hash")
		a.add("healthy")
		a.runOnce()
		a.requireOrders("damaged", "healthy")
	})
}

func TestPanickingDigestDoesNotBlockOtherMessages(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, immediateRetries())
		firstByte := idempotency.Digest{Name: "first byte", Sum: func(body []byte) [32]byte { return [32]byte{body[0]} }}
		a.Handle(jobs, storeMessage, idempotency.WithDigest(firstByte))
		requireNoError(t, a.Add(a.db, inbox.Message{Source: jobs, ID: "empty"}))
		a.add("healthy")
		a.drain()
		a.requireOrders("healthy")
		requireEqual(t, "dead letter", a.onlyDeadLetter().ID, "empty")
	})
}

// A deadline closes the connection on some drivers. The failed deletion of the message must not make that look like an outage.
func TestIgnoredDeadlineCountsAsAnAttempt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		slowWrite := fixture.PerDatabase[string]{
			Postgres: "INSERT INTO orders (event) SELECT 'late' FROM pg_sleep(5)",
			MySQL:    "INSERT INTO orders (event) VALUES (SLEEP(1))",
		}.Of(t)
		a := newApp(t, singleAttempt())
		a.Handle(jobs, func(tx *gorm.DB, _ inbox.Message) error {
			ctx, cancel := context.WithTimeout(tx.Statement.Context, 100*time.Millisecond)
			defer cancel()
			tx.WithContext(ctx).Exec(slowWrite)
			return nil
		})
		a.add("a")
		a.runOnce()
		requireContains(t, a.onlyDeadLetter().LastError, "the handler ignored")
		a.requireOrders()
	}, testdb.Server)
}

func TestMessageWhoseResponseCannotBeStoredIsRetried(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		var body any = func() {}
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			return errors.Join(storeMessage(tx, m), idempotency.Respond(tx, 200, body))
		})
		a.add("a")
		a.runOnce()
		a.requireCounts(1, 0)

		body = "fixed"
		a.drain()
		a.requireOrders("a")
	})
}
