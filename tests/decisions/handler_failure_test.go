package decisions

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/failuresuite"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/verdict"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// TestNoFailureIsAcknowledgedOrHidden has the whole table.
func TestCommonFailuresAreNotAcknowledgedOrHidden(t *testing.T) {
	t.Parallel()
	runFailureSuite(t, failuresuite.RunSample, "Do", "IdempotencyKey", "Handle")
}

func runFailureSuite(t *testing.T, run func(*testing.T, failuresuite.EntryPoint), names ...string) {
	testdb.Each(t, func(t *testing.T) {
		for _, name := range names {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				run(t, failureEntryPoints[name])
			})
		}
	})
}

var suitePayload = []byte(failuresuite.Payload)

// deliverOnlyEvent is for a transaction that has no other event, so that its caller may acknowledge a skip.
func deliverOnlyEvent(tx *gorm.DB, id string, handler func(*gorm.DB) error) error {
	return verdict.WithoutJoin(deliverPayload(tx, id, handler))
}

var failureEntryPoints = map[string]failuresuite.EntryPoint{
	"Do": func(_ *testing.T, db *gorm.DB, id string, handler func(*gorm.DB) error) failuresuite.Outcome {
		return failuresuite.Returned(deliverPayload(db, id, handler))
	},
	"DoValue": func(_ *testing.T, db *gorm.DB, id string, handler func(*gorm.DB) error) failuresuite.Outcome {
		_, _, err := idempotency.DoValue(db, "s", id, suitePayload, func(tx *gorm.DB) (int, error) { return 1, handler(tx) })
		return failuresuite.Returned(err)
	},
	"after WithBefore": func(_ *testing.T, db *gorm.DB, id string, handler func(*gorm.DB) error) failuresuite.Outcome {
		before := idempotency.WithBefore(func(context.Context, string) error { return nil })
		return failuresuite.Returned(deliverPayload(db, id, handler, before))
	},
	"joined": func(_ *testing.T, db *gorm.DB, id string, handler func(*gorm.DB) error) failuresuite.Outcome {
		return failuresuite.Returned(db.Transaction(func(tx *gorm.DB) error { return deliverOnlyEvent(tx, id, handler) }))
	},
	"nested": func(_ *testing.T, db *gorm.DB, id string, handler func(*gorm.DB) error) failuresuite.Outcome {
		return failuresuite.Returned(fixture.ViaDo(db, id+"-outer", func(tx *gorm.DB) error { return deliverOnlyEvent(tx, id, handler) }))
	},
	"DoBatch": deliverBesideAnotherEvent,

	"Handler": func(t *testing.T, db *gorm.DB, id string, handler func(*gorm.DB) error) failuresuite.Outcome {
		ctx, disconnect := context.WithCancel(t.Context())
		defer disconnect()
		return postPayload(ctx, id, webhook.Handler(db, fixture.TrustedSender, func(tx *gorm.DB, _ webhook.Event) error {
			disconnect() // Otherwise the endpoint retries transient failures for seconds.
			return handler(tx)
		}))
	},
	"EventID": func(t *testing.T, db *gorm.DB, id string, handler func(*gorm.DB) error) failuresuite.Outcome {
		return postPayload(t.Context(), id, webhook.EventID(db, fixture.TrustedSender)(respondingWithError(db, handler)))
	},
	"IdempotencyKey": func(t *testing.T, db *gorm.DB, id string, handler func(*gorm.DB) error) failuresuite.Outcome {
		return postPayload(t.Context(), id, webhook.IdempotencyKey(db, fixture.AnyClient)(respondingWithError(db, handler)))
	},

	"Handle": func(t *testing.T, db *gorm.DB, id string, handler func(*gorm.DB) error) failuresuite.Outcome {
		return attemptOnce(t, db, id, func(in *inbox.Inbox) {
			in.Handle(id, func(tx *gorm.DB, _ inbox.Message) error { return handler(tx) })
		})
	},
	"HandleExternal": func(t *testing.T, db *gorm.DB, id string, handler func(*gorm.DB) error) failuresuite.Outcome {
		return attemptOnce(t, db, id, func(in *inbox.Inbox) {
			in.HandleExternal(id, func(context.Context, string, inbox.Message) (func(*gorm.DB) error, error) { return handler, nil })
		})
	},
}

func deliverPayload(db *gorm.DB, id string, handler func(*gorm.DB) error, opts ...idempotency.Option) error {
	_, err := idempotency.Do(db, "s", id, suitePayload, handler, opts...)
	return err
}

func deliverBesideAnotherEvent(t *testing.T, db *gorm.DB, id string, handler func(*gorm.DB) error) failuresuite.Outcome {
	events := []idempotency.Event{{ID: id, Body: suitePayload}, {ID: id + "-other"}}
	results, _ := idempotency.DoBatch(db, "s", events, func(tx *gorm.DB, fresh []idempotency.Event) error {
		if fresh[0].ID != id {
			return nil
		}
		return handler(tx)
	}, idempotency.WithWait(0))
	if err := results[1].Err; errors.Is(err, idempotency.ErrSkip) || errors.Is(err, idempotency.ErrPermanent) {
		t.Errorf("the other event got %v", err)
	}
	return failuresuite.Returned(results[0].Err)
}

// respondingWithError is an HTTP handler that passes every error to webhook.Error.
func respondingWithError(db *gorm.DB, handler func(*gorm.DB) error) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if err := handler(db.WithContext(r.Context())); err != nil {
			webhook.Error(w, r, err)
		}
	}
}

func postForResponse(ctx context.Context, id string, endpoint http.Handler) *httptest.ResponseRecorder {
	request := httptest.NewRequestWithContext(ctx, http.MethodPost, "/", strings.NewReader(failuresuite.Payload))
	request.Header.Set("Idempotency-Key", id)
	response := httptest.NewRecorder()
	endpoint.ServeHTTP(response, request)
	return response
}

func postPayload(ctx context.Context, id string, endpoint http.Handler) failuresuite.Outcome {
	response := postForResponse(ctx, id, endpoint)
	final := map[int]idempotency.Decision{http.StatusOK: idempotency.Ack, http.StatusUnprocessableEntity: idempotency.DeadLetter}
	return failuresuite.Outcome{Decision: cmp.Or(final[response.Code], idempotency.Retry), Text: response.Body.String()}
}

// attemptOnce makes one attempt at a message whose source and ID are id.
func attemptOnce(t *testing.T, db *gorm.DB, id string, register func(*inbox.Inbox)) failuresuite.Outcome {
	in, err := inbox.New(db, inbox.Config{Backoff: func(int) time.Duration { return time.Hour }})
	fixture.RequireNoError(t, err)
	register(in)
	fixture.RequireNoError(t, in.Add(db, inbox.Message{Source: id, ID: id, Body: suitePayload}))
	fixture.RequireNoError(t, in.RunOnce(t.Context()))

	var rows []struct {
		Dead      bool
		LastError string
	}
	fixture.RequireNoError(t, db.Raw("SELECT run_at IS NULL AS dead, last_error FROM idempotency_keys_inbox WHERE source = ?", id).Scan(&rows).Error)
	switch {
	case len(rows) == 0:
		return failuresuite.Outcome{Decision: idempotency.Ack}
	case rows[0].Dead:
		return failuresuite.Outcome{Decision: idempotency.DeadLetter, Text: rows[0].LastError}
	}
	return failuresuite.Outcome{Decision: idempotency.Retry, Text: rows[0].LastError}
}
