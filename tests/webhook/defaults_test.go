package webhook_test

import (
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestVerifiedEventWithoutAValidIDIsListed(t *testing.T) {
	t.Parallel()
	sender := webhook.Sender{Source: "s", ID: webhook.FieldID("id"), Keep: []string{}, MaxBody: 2000}
	sender.Verify = func(header http.Header, _ []byte) error {
		if header.Get("Signature") == "" {
			return webhook.ErrBody
		}
		return nil
	}
	for name, newEndpoint := range map[string]func(*gorm.DB) http.Handler{
		"Handler": func(db *gorm.DB) http.Handler { return webhook.Handler(db, sender, store) },
		"EventID": func(db *gorm.DB) http.Handler { return webhook.EventID(db, sender)(withStatus(http.StatusOK)) },
		"Accept": func(db *gorm.DB) http.Handler {
			return webhook.Accept(db, sender, func(context.Context, webhook.Event) error { return nil })
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				db := open(t)
				endpoint := newEndpoint(db)
				send(endpoint, http.MethodPost, "/", `{}`)
				send(endpoint, http.MethodPost, "/", strings.Repeat(" ", 2001), "Signature", "1")
				for _, body := range []string{`{`, `{}`, `{"id":"null"}`, `{"id":"` + strings.Repeat("x", 1025) + `"}`} {
					if w := send(endpoint, http.MethodPost, "/", body, "Signature", "1"); w.Code != http.StatusBadRequest {
						t.Errorf("%.20s: got status %d, want 400", body, w.Code)
					}
				}
				fixture.AwaitFailureRows(t, db, "event_id = '(no valid ID)' AND times = 4 AND reason LIKE '%1024%'", 1)
				fixture.AwaitFailureRows(t, db, "times > 0", 1)
			})
		})
	}
}

func TestEventThatIsNotAcceptedIsListedUntilItIsProcessed(t *testing.T) {
	t.Parallel()
	sender := webhook.Sender{Source: "s", Verify: acceptAll, ID: webhook.FieldID("id"), Keep: []string{}}
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		endpoint := webhook.Accept(db, sender, func(_ context.Context, event webhook.Event) error {
			if event.ID == "skipped" {
				return idempotency.ErrSkip
			}
			return errors.New("the queue rejects " + string(event.Body))
		})
		send(endpoint, http.MethodPost, "/", `{"id":"skipped"}`)
		send(endpoint, http.MethodPost, "/", `{"id":"e"}`)
		fixture.AwaitFailureRows(t, db, "event_id = 'e' AND reason NOT LIKE '%rejects%'", 1)

		_, err := webhook.Process(db, sender, webhook.Event{Body: []byte(`{"id":"e"}`)}, func(*gorm.DB) error { return nil })
		fixture.RequireNoError(t, err)
		fixture.AssertListedFailures(t, db)
	})
}

func TestEventThatFailsForAnInvalidOptionIsListed(t *testing.T) {
	t.Parallel()
	sender := webhook.Sender{Source: "s", Verify: acceptAll, ID: webhook.FieldID("id"), Ignore: []string{"attempt"}}
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		send(webhook.Handler(db, sender, store), http.MethodPost, "/", `{"id":"e"}`)
		send(webhook.EventID(db, sender)(withStatus(http.StatusOK)), http.MethodPost, "/", `{"id":"e"}`)
		fixture.AwaitFailureRows(t, db, "event_id = 'e' AND times = 2 AND reason LIKE '%WithDigest%'", 1)
	})
}

func TestRetryGetsAnEncodingThatItAccepts(t *testing.T) {
	t.Parallel()
	compressing := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var body io.Writer = w
		if strings.Contains(r.Header.Get("Accept-Encoding"), "gzip") {
			w.Header().Set("Content-Encoding", "gzip")
			compressor := gzip.NewWriter(w)
			defer compressor.Close()
			body = compressor
		}
		_, _ = io.WriteString(body, "tea")
	})
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		for name, protect := range map[string]func(http.Handler) http.Handler{
			"IdempotencyKey": webhook.IdempotencyKey(db, sameOwner),
			"EventID":        webhook.EventID(db, fixture.TrustedSender),
		} {
			send(protect(compressing), http.MethodPost, "/", "", "Idempotency-Key", "k", "Accept-Encoding", "gzip")
			if w := send(protect(compressing), http.MethodPost, "/", "", "Idempotency-Key", "k"); w.Body.String() != "tea" {
				t.Errorf("%s: the retry got %q, want plain text", name, w.Body)
			}
		}
	})
}

func TestDecodeErrorQuotesNoPayload(t *testing.T) {
	t.Parallel()
	var sent struct {
		Credits map[string]int
		Level   int8
		ByID    map[int]string
		At      time.Time
	}
	for _, body := range []string{`{"credits":{"ann31337@example.com":"x"}}`, `{"level":31337}`, `{"byID":{"ann31337":""}}`, `{"at":"ann31337"}`} {
		err := webhook.Event{Body: []byte(body)}.Decode(&sent)
		if err == nil || strings.Contains(err.Error(), "31337") {
			t.Errorf("%s: got %v, want an error without the payload", body, err)
		}
	}
	err := webhook.Event{Body: []byte(`{"level":"high"}`)}.Decode(&sent)
	fixture.AssertMentions(t, err, "int8")
	if cause, ok := errors.AsType[*json.UnmarshalTypeError](err); !ok || !strings.EqualFold(cause.Field, "level") {
		t.Errorf("got %v, want it to wrap the error of the field", err)
	}
}

func TestFailureIsKeptWhileItsProviderCanResend(t *testing.T) {
	t.Parallel()
	longest := max(webhook.Paddle(secret).ResendHorizon, webhook.StandardWebhooks("crm", secret).ResendHorizon, webhook.Stripe(secret).ResendHorizon)
	testdb.Each(t, func(t *testing.T) {
		for _, c := range []struct {
			retention, age time.Duration
			want           int64
		}{
			{age: longest + time.Hour, want: 1},
			{age: longest + 2*fixture.Day},
			{retention: 30 * fixture.Day, age: 40 * fixture.Day},
		} {
			db := openWith(t, idempotency.Config{Retention: c.retention})
			fixture.FailDelivery(t, db, "e", fixture.ErrRollback)
			fixture.AwaitFailureRows(t, db, "times = 1", 1)
			failedAt := time.Now().UTC().Add(-c.age).Format("2006-01-02 15:04:05.000000")
			if testdb.Of(t).Has(testdb.PostgreSQL) {
				failedAt += "+00"
			}
			fixture.MustExec(t, db, "UPDATE idempotency_keys_failures SET last_at = '"+failedAt+"'")
			_, err := fixture.NewSweeper(t, db, idempotency.SweeperConfig{}).Sweep(t.Context())
			fixture.RequireNoError(t, err)
			if got := fixture.QueryValue[int64](t, db, "SELECT count(*) FROM idempotency_keys_failures"); got != c.want {
				t.Errorf("%+v: %d failures are left", c, got)
			}
		}
	})
}
