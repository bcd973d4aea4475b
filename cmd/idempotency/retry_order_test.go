package main

import (
	"errors"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// reversedInvoice is an inbox in which "paid" has failed, because it arrived before "created" and "sent".
type reversedInvoice struct {
	*inbox.Inbox

	dsn       string
	processed []string
}

func newReversedInvoice(t *testing.T) *reversedInvoice {
	t.Helper()
	dsn := testdb.Of(t).InboxDSN(t)
	db := testsql.Open(t, dsn).Session(&gorm.Session{Logger: logger.Discard})
	in, err := inbox.New(db, inbox.Config{Backoff: func(int) time.Duration { return time.Hour }})
	if err != nil {
		t.Fatal(err)
	}
	r := &reversedInvoice{Inbox: in, dsn: dsn}
	in.Handle("shop", func(_ *gorm.DB, m inbox.Message) error {
		if m.ID == "paid" && !slices.Contains(r.processed, "created") {
			return errors.New("unknown invoice")
		}
		r.processed = append(r.processed, m.ID)
		return nil
	})
	for _, id := range []string{"paid", "created", "sent"} {
		if err := in.Add(db, inbox.Message{Source: "shop", ID: id, OrderingKey: "invoice 7"}); err != nil {
			t.Fatal(err)
		}
	}
	r.work(t, "")
	return r
}

func (r *reversedInvoice) work(t *testing.T, want string) {
	t.Helper()
	if err := r.RunOnce(t.Context()); err != nil || strings.Join(r.processed, " ") != want {
		t.Fatalf("processed %q with the error %v, want %q", r.processed, err, want)
	}
}

func changePaid(assignments string) string {
	return "UPDATE idempotency_keys_inbox SET " + assignments + " WHERE event_id = 'paid'"
}

func TestRetryLastRecoversEventsThatArrivedInReverse(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, retry := range []step{
			{"", "retry shop paid --last --yes", 0, "Moved the event to the end|Retried 1 waiting message"},
			{changePaid("run_at = received_at"), "retry shop paid --last --yes", 0, "Retried 1 waiting message"},
			{changePaid("run_at = NULL"), "retry paid --last --yes --json", 0, `"dead_letters": 1`},
		} {
			r := newReversedInvoice(t)
			runSteps(t, r.dsn, []step{retry})
			r.work(t, "created sent paid")
		}
	})
}

func TestRetryLastArrangesCancelledEvents(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		r := newReversedInvoice(t)
		runSteps(t, r.dsn, []step{
			{"", "cancel --all --yes", 0, "Cancelled 3 messages"},
			{"", "retry shop sent --dry-run", 0, `will still wait for the dead letter "paid"`},
		})
		for _, id := range []string{"created", "paid", "sent"} {
			r.work(t, "")
			runSteps(t, r.dsn, []step{{"", "retry --last --yes shop " + id, 0, "Retried 1 dead letter"}})
		}
		r.work(t, "created paid sent")
	})
}

func TestRejectedRetryLastKeepsTheOrder(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const expireAll = "UPDATE idempotency_keys_inbox SET running = FALSE, safe_until = received_at"
		r := newReversedInvoice(t)
		runSteps(t, r.dsn, []step{
			{"", "retry --all --last --yes", 1, "--last requires one event"},
			{"", "retry --all --rate 5 --dry-run", 0, "--rate does not limit held messages"},
			{"", "retry shop paid --last --dry-run", 0, "--last changes the order|Nothing was changed"},
			{"", "retry shop created --last --yes", 1, "it has not failed"},
			{changePaid("running = TRUE"), "retry shop paid --last --force --yes", 1, "a worker is running it"},
			{expireAll, "retry shop paid --last --yes", 1, "rerun with --force"},
		})
		r.work(t, "")
		runSteps(t, r.dsn, []step{{"", "retry shop paid --last --force --yes", 0, "Retried 1 waiting message"}})
		r.work(t, "created sent paid")
	})
}

func TestRetryReportsAMissingOrderingKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		r := newReversedInvoice(t)
		sender := webhook.Stripe("whsec_test")
		sender.OrderingKey = func(webhook.Event) (string, error) { return "", errors.New("no invoice") }
		endpoint := r.Webhook(sender, func(*gorm.DB, webhook.Event) error { return nil })
		endpoint.ServeHTTP(httptest.NewRecorder(), gormtest.Stripe(1, 1).Request("whsec_test"))
		const rename = "UPDATE idempotency_keys_inbox SET event_id = 'evt_1' WHERE source = 'stripe'"
		runSteps(t, r.dsn, []step{
			{rename, "retry stripe evt_1 --last --yes", 1, "no place among the messages of an ordering key"},
			{"", "list --dead", 0, "would run 1 dead letter without order"},
			{"", "show stripe evt_1", 1, "have the event redelivered"},
			{"", "retry --source stripe --all --yes", 0, "runs 1 message without order|Retried 1 dead letter"},
		})
	})
}

// addUnorderedCopy gives "sent" a second payload, as a dead letter that lacks its ordering key.
func (r *reversedInvoice) addUnorderedCopy(t *testing.T) {
	t.Helper()
	if err := r.Add(testsql.Open(t, r.dsn), inbox.Message{Source: "shop", ID: "sent", Body: []byte("{}")}); err != nil {
		t.Fatal(err)
	}
	testsql.Exec(t, r.dsn, "UPDATE idempotency_keys_inbox SET run_at = NULL, failed_at = received_at, last_error = '"+
		store.NoOrderingKeyPrefix+"bug' WHERE ordering_key IS NULL")
}

func TestBulkRetryAnnouncesOnlyWhatItRetries(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		r := newReversedInvoice(t)
		r.addUnorderedCopy(t)
		testsql.Exec(t, r.dsn, "UPDATE idempotency_keys_inbox SET safe_until = received_at WHERE ordering_key IS NULL")
		var out strings.Builder
		status := run(t.Context(), []string{"retry", "--all", "--yes", "--dsn", r.dsn}, &out, &out)
		if status != 0 || strings.Contains(out.String(), "without order") {
			t.Errorf("got status %d, want 0 and no warning about the order\n%s", status, &out)
		}
		for _, want := range []string{"Found 1 waiting message:", "omits 1 dead letter", "Retried 1 waiting message."} {
			if !strings.Contains(out.String(), want) {
				t.Errorf("want %q in\n%s", want, &out)
			}
		}
		r.work(t, "")
	})
}

func TestBulkRetryOmitsADeadLetterUntilItsRedeliveryIsDiscarded(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		r := newReversedInvoice(t)
		r.addUnorderedCopy(t)
		runSteps(t, r.dsn, []step{
			{"", "retry shop sent --dry-run", 0, "runs 1 message without order"},
			{"", "cancel shop sent --yes", 0, "Cancelled 1"},
			{"", "retry --error bug --yes", 0, "omits 1 dead letter|Nothing was changed"},
			{"", "discard --error cancelled --yes", 0, "1 dead letter"},
			{"", "retry --error bug --yes", 0, "runs 1 message without order|Retried 1 dead letter."},
		})
		r.work(t, "sent")
	})
}
