package idempotencyotel_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencyotel"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestSpanIsBetweenTheCallerAndTheHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, tel := open(t, idempotency.Config{})
		child := func(ctx context.Context) {
			_, span := tel.tracer.Start(ctx, "child")
			span.End()
		}
		ctx, request := tel.tracer.Start(t.Context(), "request")
		noError(t, deliver(db.WithContext(ctx), "1", func(tx *gorm.DB) error {
			child(tx.Statement.Context)
			return idempotency.AfterCommit(tx, child)
		}))
		request.End()

		spans := tel.spans(4)
		wantParent(t, spans[0], spans[2])
		wantParent(t, spans[1], spans[2])
		wantParent(t, spans[2], spans[3])
		wantSpan(t, spans[2], delivery("1", "executed"))
		wantSpan(t, spans[3], nil)
		if got := spans[2].Name(); got != "idempotency.delivery" {
			t.Errorf("got the name %q", got)
		}
	})
}

func TestOutcomesOfDeliveries(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, tel := open(t, idempotency.Config{})
		noError(t, deliver(db, "1", succeed))
		noError(t, deliver(db, "1", succeed))
		_, _ = idempotency.Do(db, "shop", "1", []byte("a different payload"), succeed)
		_ = deliver(db, "2", func(*gorm.DB) error { return fmt.Errorf("not ours: %w", idempotency.ErrSkip) })
		_, _, _ = idempotency.DoValue(db, "shop", "3", nil, func(*gorm.DB) (int, error) { return 0, errors.New(secret) })

		spans := tel.spans(5)
		wantSpan(t, spans[0], delivery("1", "executed"))
		wantSpan(t, spans[1], delivery("1", "replayed"))
		wantSpan(t, spans[2], delivery("1", "mismatch", "error.type", "mismatch"))
		wantSpan(t, spans[3], delivery("2", "declined"))
		wantSpan(t, spans[4], delivery("3", "failed", "error.type", "_OTHER"))
		tel.wantPoints("idempotency.delivery.duration", points{
			"outcome=executed,source=shop": 1,
			"outcome=replayed,source=shop": 1,
			"outcome=mismatch,source=shop": 1,
			"outcome=declined,source=shop": 1,
			"outcome=failed,source=shop":   1,
		})
		tel.wantPoints("idempotency.delivery.waiting", nil)
	})
}

func TestDuplicateInFlightRecordsItsWait(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, tel := open(t, idempotency.Config{Wait: 100 * time.Millisecond})
		claimed := make(chan struct{})
		release := make(chan struct{})
		done := make(chan error)
		go func() {
			done <- deliver(db, "1", func(*gorm.DB) error {
				close(claimed)
				<-release
				return nil
			})
		}()
		<-claimed
		_ = deliver(db, "1", succeed)
		close(release)
		noError(t, <-done)

		duplicate := tel.spans(2)[0]
		waited := attributesOf(duplicate)["idempotency.waited"]
		wantSpan(t, duplicate, delivery("1", "in_flight", "error.type", "in_flight", "idempotency.waited", waited))
		tel.wantPoints("idempotency.delivery.waiting", points{"outcome=in_flight,source=shop": 1})
	})
}

type cardError struct{ number string }

func (e *cardError) Error() string { return "declined: " + e.number }

type explainedError struct{ reason string }

func (explainedError) Error() string    { return secret }
func (e explainedError) Reason() string { return e.reason }

func TestErrorsAreDescribedWithoutTheirText(t *testing.T) {
	t.Parallel()
	const card = "*idempotencyotel_test.cardError"
	const explained = "idempotencyotel_test.explainedError"
	for name, test := range map[string]struct {
		err             error
		wantType        string
		wantDescription string
	}{
		"plain":           {err: errors.New(secret), wantType: "_OTHER"},
		"wrapped":         {err: fmt.Errorf("%s: %w", secret, &cardError{secret}), wantType: card},
		"joined":          {err: errors.Join(errors.New(secret), &cardError{secret}), wantType: card},
		"permanent":       {err: idempotency.Permanent(errors.New(secret)), wantType: "permanent"},
		"retry after":     {err: inbox.RetryAfter(&cardError{secret}, time.Second), wantType: card},
		"permanent typed": {err: idempotency.Permanent(&cardError{secret}), wantType: card},
		"sentinel":        {err: fmt.Errorf("%s: %w", secret, gorm.ErrRecordNotFound), wantType: "not_found", wantDescription: "record not found"},
		"reason":          {err: explainedError{"out of stock"}, wantType: explained, wantDescription: "out of stock"},
		"unsafe reason":   {err: explainedError{"a\r\nb\x1b[2J\u009bc\u2028d\u202ee"}, wantType: explained, wantDescription: "a  b [2J c d e"},
		"long reason":     {err: explainedError{"\xff" + strings.Repeat("é", 300)}, wantType: explained, wantDescription: strings.Repeat("é", 200)},
		"unknown outcome": {
			err:             errors.Join(idempotency.ErrSkip, idempotency.ErrOutcomeUnknown),
			wantType:        "outcome_unknown",
			wantDescription: idempotency.ErrOutcomeUnknown.Error(),
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				db, tel := open(t, idempotency.Config{})
				_ = deliver(db, "1", func(*gorm.DB) error { return test.err })
				span := tel.spans(1)[0]
				if got := attributesOf(span)["error.type"]; got != test.wantType {
					t.Errorf("got the type %q, want %q", got, test.wantType)
				}
				if got := span.Status().Description; got != test.wantDescription {
					t.Errorf("got the description %q, want %q", got, test.wantDescription)
				}
				wantNoSecret(t, span)
			}, testdb.SQLite)
		})
	}
}

// MySQL quotes the duplicate value in its message.
func TestDatabaseErrorIsDescribedWithoutItsValues(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, tel := open(t, idempotency.Config{})
		noError(t, db.Create(&order{ID: secret}).Error)
		_ = deliver(db, "1", func(tx *gorm.DB) error { return tx.Create(&order{ID: secret}).Error })

		span := tel.spans(1)[0]
		wantType := map[string]string{"postgres": "*pgconn.PgError", "mysql": "*mysql.MySQLError", "sqlite": "*sqlite.Error"}[db.Name()]
		wantSpan(t, span, delivery("1", "failed", "error.type", wantType))
		if got, want := span.Status().Description, map[string]string{"postgres": "SQLSTATE 23505"}[db.Name()]; got != want {
			t.Errorf("got the description %q, want %q", got, want)
		}
		wantNoSecret(t, span)
	})
}

func wantNoSecret(t *testing.T, span sdktrace.ReadOnlySpan) {
	t.Helper()
	if text := textOf(span); strings.Contains(text, secret) {
		t.Errorf("the span has the payload: %s", text)
	}
}

// The SDK's Span.End would record the value of a panic if it were deferred directly.
func TestPanicEndsTheSpanAndPropagates(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, tel := open(t, idempotency.Config{})
		wantPanic := func(call func()) {
			defer func() {
				if got := recover(); got != secret {
					t.Errorf("recovered %v, want the handler's value", got)
				}
			}()
			call()
		}
		wantPanic(func() { _ = deliver(db, "1", func(*gorm.DB) error { panic(secret) }) })
		wantPanic(func() {
			_, _ = idempotency.DoBatch(db, "shop", numberedEvents(2), func(*gorm.DB, []idempotency.Event) error { panic(secret) })
		})

		spans := tel.spans(2)
		wantSpan(t, spans[0], delivery("1", "failed", "error.type", "panic"))
		wantSpan(t, spans[1], attributes{"event.source": "shop", "idempotency.batch.size": "2", "idempotency.batch.failed": "2", "error.type": "panic"})
		wantNoSecret(t, spans[0])
		wantNoSecret(t, spans[1])
	})
}

func TestNestedAndJoinedCallsHaveTheirOwnSpans(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, tel := open(t, idempotency.Config{})
		noError(t, deliver(db, "outer", func(tx *gorm.DB) error {
			_ = deliver(tx, "failing", func(*gorm.DB) error { return errors.New(secret) })
			return deliver(db.WithContext(tx.Statement.Context), "inner", succeed)
		}))
		noError(t, db.Transaction(func(tx *gorm.DB) error { return deliver(tx, "joined", succeed) }))

		spans := tel.spans(4)
		wantSpan(t, spans[0], delivery("failing", "failed", "idempotency.provisional", "true", "error.type", "_OTHER"))
		wantSpan(t, spans[1], delivery("inner", "executed", "idempotency.provisional", "true"))
		wantSpan(t, spans[2], delivery("outer", "executed"))
		wantSpan(t, spans[3], delivery("joined", "executed", "idempotency.provisional", "true"))
		wantParent(t, spans[0], spans[2])
		wantParent(t, spans[1], spans[2])
	})
}

// batchSampler samples only the spans of batches.
type batchSampler struct{ sdktrace.Sampler }

func (batchSampler) ShouldSample(p sdktrace.SamplingParameters) sdktrace.SamplingResult {
	if p.Name == "idempotency.batch" {
		return sdktrace.AlwaysSample().ShouldSample(p)
	}
	return sdktrace.NeverSample().ShouldSample(p)
}

func TestUnsampledCallHasMetricsAndLeavesTheOuterSpanAlone(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		tel := newTelemetry(t, sdktrace.WithSampler(batchSampler{}))
		db := connect(t, testdb.Of(t).DSN(t), idempotencyotel.Instrument(idempotency.Config{}, tel.options...))
		_, err := idempotency.DoBatch(db, "shop", numberedEvents(1), func(tx *gorm.DB, _ []idempotency.Event) error {
			return deliver(tx, "inner", succeed)
		})
		noError(t, err)
		wantSpan(t, tel.spans(1)[0], attributes{"event.source": "shop", "idempotency.batch.size": "1", "idempotency.batch.executed": "1"})
		tel.wantPoints("idempotency.delivery.duration", points{"outcome=executed,source=shop": 2})
	})
}

func TestBatchHasOneSpan(t *testing.T) {
	t.Parallel()
	failure := &cardError{secret}
	for name, test := range map[string]struct {
		events int
		errs   map[string]error
		opts   []idempotency.Option
		// The event "0" is always a duplicate.
		wantCounts map[string]int64
		wantType   string
	}{
		"empty":             {},
		"many transactions": {events: 600, wantCounts: map[string]int64{"replayed": 1, "executed": 599}},
		"skipped":           {events: 4, errs: map[string]error{"1": idempotency.ErrSkip}, wantCounts: map[string]int64{"replayed": 1, "declined": 1, "executed": 2}},
		"skipped and failed": {
			events:     4,
			errs:       map[string]error{"1": idempotency.ErrSkip, "2": failure},
			wantCounts: map[string]int64{"replayed": 1, "declined": 1, "failed": 1, "executed": 1},
			wantType:   "*idempotencyotel_test.cardError",
		},
		"postponed": {
			events:     5,
			errs:       map[string]error{"2": idempotency.Permanent(failure)},
			opts:       []idempotency.Option{idempotency.WithStrictOrder()},
			wantCounts: map[string]int64{"replayed": 1, "executed": 1, "failed": 1, "postponed": 2},
			wantType:   "*idempotencyotel_test.cardError",
		},
		"only postponed": {
			events:     2,
			errs:       map[string]error{"1": idempotency.ErrPostponed},
			wantCounts: map[string]int64{"replayed": 1, "postponed": 1},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				dsn := testdb.Of(t).DSN(t)
				noError(t, deliver(testsql.Open(t, dsn), "0", succeed))
				tel := newTelemetry(t)
				db := connect(t, dsn, idempotencyotel.Instrument(idempotency.Config{}, tel.options...))
				_, _ = idempotency.DoBatch(db, "shop", numberedEvents(test.events), func(_ *gorm.DB, fresh []idempotency.Event) error {
					for _, event := range fresh {
						if err := test.errs[event.ID]; err != nil {
							return err
						}
					}
					return nil
				}, test.opts...)

				want := attributes{"event.source": "shop", "idempotency.batch.size": fmt.Sprint(test.events)}
				wantPoints := make(points)
				for outcome, count := range test.wantCounts {
					want["idempotency.batch."+outcome] = fmt.Sprint(count)
					wantPoints["outcome="+outcome+",source=shop"] = count
				}
				if test.wantType != "" {
					want["error.type"] = test.wantType
				}
				wantSpan(t, tel.spans(1)[0], want)
				tel.wantPoints("idempotency.delivery.duration", wantPoints)
			})
		})
	}
}

// Both run in an AfterCommit function, whose context has the span of a batch.
func TestRejectionsAndSweepsHaveMetricsButNoSpan(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, tel := open(t, idempotency.Config{})
		expired := testsql.Key{Source: "shop", EventID: "old", ClaimedAt: time.Now().Add(-72 * time.Hour), Retention: time.Hour}
		noError(t, db.Exec(testsql.InsertKeys(t, expired)).Error)
		sweeper, err := idempotency.NewSweeper(db, idempotency.SweeperConfig{})
		noError(t, err)
		endpoint := webhook.Handler(db, webhook.Stripe("whsec_right"), func(*gorm.DB, webhook.Event) error { return nil })

		_, err = idempotency.DoBatch(db, "shop", numberedEvents(1), func(tx *gorm.DB, _ []idempotency.Event) error {
			return idempotency.AfterCommit(tx, func(ctx context.Context) {
				endpoint.ServeHTTP(httptest.NewRecorder(), gormtest.Stripe(1, 1).Request("whsec_wrong").WithContext(ctx))
				if _, err := sweeper.Sweep(ctx); err != nil {
					t.Error(err)
				}
			})
		})
		noError(t, err)

		wantSpan(t, tel.spans(1)[0], attributes{"event.source": "shop", "idempotency.batch.size": "1", "idempotency.batch.executed": "1"})
		tel.wantPoints("idempotency.delivery.duration", points{"outcome=executed,source=shop": 1, "outcome=refused,source=stripe": 1})
		tel.wantPoints("idempotency.swept.keys", points{"": 1})
	})
}

func TestMiddlewarePassesTheSpanToTheRequest(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, tel := open(t, idempotency.Config{})
		protect := webhook.EventID(db, webhook.Stripe("whsec_right"))
		endpoint := protect(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			_, span := tel.tracer.Start(r.Context(), "child")
			span.End()
			http.Error(w, secret, http.StatusInternalServerError)
		}))
		endpoint.ServeHTTP(httptest.NewRecorder(), gormtest.Stripe(1, 1).Request("whsec_right"))

		spans := tel.spans(2)
		wantParent(t, spans[0], spans[1])
		if got := attributesOf(spans[1]); got["idempotency.outcome"] != "failed" || got["error.type"] != "_OTHER" {
			t.Errorf("got the attributes %v, want a failure", got)
		}
		wantNoSecret(t, spans[1])
	})
}

func TestErrorThatHoldsANilPointerEndsItsSpan(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, tel := open(t, idempotency.Config{})
		_ = deliver(db, "1", func(*gorm.DB) error { return (*url.Error)(nil) })
		wantSpan(t, tel.spans(1)[0], delivery("1", "failed", "error.type", "_OTHER"))
	})
}
