package inbox_test

import (
	"context"
	"encoding/base64"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/signing"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// sharingProviders send an event to every endpoint under one ID. Their keys are the names for signing.Sign.
var sharingProviders = map[string]func(address string, secrets ...string) webhook.Sender{
	"stripe": func(_ string, secrets ...string) webhook.Sender { return webhook.Stripe(secrets...) },
	"paddle": func(_ string, secrets ...string) webhook.Sender { return webhook.Paddle(secrets...) },
	"square": webhook.Square,
	"standard": func(_ string, secrets ...string) webhook.Sender {
		return webhook.StandardWebhooks("standard", secrets...)
	},
}

// route is a registration at a provider, and the secrets with which the application serves it. The first secret signs.
type route struct {
	path    string
	secrets string
}

func (r route) address() string { return "https://example.com" + r.path }

func (r route) sender(provider string) webhook.Sender {
	var secrets []string
	for name := range strings.FieldsSeq(r.secrets) {
		secrets = append(secrets, secretNamed(name))
	}
	return sharingProviders[provider](r.address(), secrets...)
}

func (r route) request(t *testing.T, provider, id string) *http.Request {
	t.Helper()
	body := fmt.Sprintf(`{"id":%[1]q,"event_id":%[1]q}`, id)
	request := httptest.NewRequest(http.MethodPost, r.address(), strings.NewReader(body))
	request.Header.Set("Webhook-Id", id)
	requireNoError(t, signing.Sign(request, provider, secretNamed(strings.Fields(r.secrets)[0]), []byte(body), time.Now()))
	return request
}

func secretNamed(name string) string {
	return "whsec_" + base64.StdEncoding.EncodeToString([]byte("the secret of "+name))
}

// entryPoint delivers a request to a new process of an application, and reports whether the event is settled: processed, or
// dropped as a duplicate. Its handler creates an order with the event's ID.
type entryPoint func(a *app, sender webhook.Sender, r *http.Request, id string) (settled bool)

var entryPoints = map[string]entryPoint{
	"Handler": func(a *app, sender webhook.Sender, r *http.Request, _ string) bool {
		return isAcknowledged(a.t, serve(webhook.Handler(a.db, sender, storeEvent), r))
	},
	"EventID": func(a *app, sender webhook.Sender, r *http.Request, id string) bool {
		handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			requireNoError(a.t, createOrder(a.db.WithContext(r.Context()), id))
			w.WriteHeader(http.StatusOK)
		})
		return isAcknowledged(a.t, serve(webhook.EventID(a.db, sender)(handler), r))
	},
	"Accept": func(a *app, sender webhook.Sender, r *http.Request, id string) bool {
		var queue jsonQueue
		deliver(a.t, webhook.Accept(a.db, sender, queue.store), r)
		_, err := webhook.Process(a.db, sender, queue.last(a.t), func(tx *gorm.DB) error { return createOrder(tx, id) })
		if err != nil {
			requireEqual(a.t, "decision", idempotency.Decide(err), idempotency.Retry)
		}
		return err == nil
	},
	"inbox": func(a *app, sender webhook.Sender, r *http.Request, id string) bool {
		in, err := inbox.New(a.db, inbox.Config{Backoff: constantBackoff(0), MaxAttempts: 2})
		requireNoError(a.t, err)
		deliver(a.t, in.Webhook(sender, storeEvent), r)
		requireNoError(a.t, in.RunOnce(a.t.Context()))
		return len(a.deadLetters(inbox.Filter{Source: sender.Source, ID: id})) == 0
	},
}

func isAcknowledged(t *testing.T, w *httptest.ResponseRecorder) bool {
	t.Helper()
	if w.Code != http.StatusOK {
		requireStatus(t, w, http.StatusInternalServerError)
	}
	return w.Code == http.StatusOK
}

// eachEntryPoint runs a test for each entry point, on each database.
func eachEntryPoint(t *testing.T, s setup, test func(t *testing.T, a *app, enter entryPoint)) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, enter := range entryPoints {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				test(t, newApp(t, s), enter)
			})
		}
	})
}

// listedReason returns the error that the operator tools show for an event.
func (a *app) listedReason(source, id string) string {
	a.t.Helper()
	operator, err := triage.Of(a.db)
	requireNoError(a.t, err)
	var unresolved []triage.Event
	eventually(a.t, "the event is listed", func() bool {
		record, err := operator.Load(a.t.Context(), store.Key{Source: source, EventID: id})
		requireNoError(a.t, err)
		unresolved = record.Unresolved()
		return len(unresolved) > 0
	})
	return unresolved[0].Reason()
}

// sweepAfter sweeps as if age had passed.
func (a *app) sweepAfter(age time.Duration) {
	a.t.Helper()
	gormtest.AgeKeys(a.t, a.db, age)
	sweeper, err := idempotency.NewSweeper(a.db, idempotency.SweeperConfig{})
	requireNoError(a.t, err)
	_, err = sweeper.Sweep(a.t.Context())
	requireNoError(a.t, err)
}

func TestEventOfAnotherEndpointIsNotAcknowledged(t *testing.T) {
	pairs := map[string][2]route{
		"own-secrets":     {{path: "/billing", secrets: "a"}, {path: "/analytics", secrets: "b"}},
		"stripped-prefix": {{path: "/", secrets: "a"}, {path: "/", secrets: "b"}},
		"both-secrets":    {{path: "/billing", secrets: "a b"}, {path: "/analytics", secrets: "b a"}},
	}
	eachEntryPoint(t, setup{}, func(t *testing.T, a *app, enter entryPoint) {
		var want []string
		for provider := range sharingProviders {
			for name, pair := range pairs {
				id := provider + "-" + name
				first := pair[0]
				second := pair[1]
				requireEqual(t, id+": first is settled", enter(a, first.sender(provider), first.request(t, provider, id), id), true)
				requireEqual(t, id+": second is settled", enter(a, second.sender(provider), second.request(t, provider, id), id), false)
				a.sweepAfter(0) // It deletes the failures that a key has resolved.
				requireContains(t, a.listedReason(provider, id), "another endpoint of this source has processed the event")

				renamed := second.sender(provider)
				renamed.Source += "-analytics"
				requireEqual(t, id+": settled with its own source", enter(a, renamed, second.request(t, provider, id), id), true)
				want = append(want, id, id)
			}
		}
		a.requireOrders(want...)
	})
}

func TestEndpointKeepsItsKeysThroughChanges(t *testing.T) {
	pairs := map[string][2]route{
		"replica":           {{path: "/", secrets: "a"}, {path: "/", secrets: "a"}},
		"new-url":           {{path: "/old", secrets: "a"}, {path: "/new", secrets: "a"}},
		"rotation-begins":   {{path: "/", secrets: "a"}, {path: "/", secrets: "b a"}},
		"rotation-ends":     {{path: "/", secrets: "a b"}, {path: "/", secrets: "b"}},
		"one-of-many-signs": {{path: "/", secrets: "a b c d e f g"}, {path: "/", secrets: "g f e d c b a"}},
	}
	eachEntryPoint(t, setup{}, func(t *testing.T, a *app, enter entryPoint) {
		var want []string
		for provider := range sharingProviders {
			for name, pair := range pairs {
				id := provider + "-" + name
				for _, r := range pair {
					requireEqual(t, id+": settled", enter(a, r.sender(provider), r.request(t, provider, id), id), true)
				}
				want = append(want, id)
			}
		}
		a.requireOrders(want...)
	})
}

func TestOtherEndpointIsLoggedAndObservedAsAFailure(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		var kinds list[idempotency.Kind]
		a := newApp(t, setup{plugin: idempotency.Config{Observe: func(_ context.Context, o idempotency.Observation) { kinds.add(o.Kind) }}})
		billing := route{path: "/billing", secrets: "a"}
		analytics := route{path: "/analytics", secrets: "b"}
		entryPoints["Handler"](a, billing.sender("stripe"), billing.request(t, "stripe", "1"), "1")
		entryPoints["Handler"](a, analytics.sender("stripe"), analytics.request(t, "stripe", "1"), "1")
		requireList(t, "observations", &kinds, idempotency.Executed, idempotency.Failed)
		a.requireLogged("set Sender.ShareKeys; otherwise give each endpoint its own Sender.Source", 1)
		entryPoints["inbox"](a, analytics.sender("stripe"), analytics.request(t, "stripe", "1"), "1")
		a.requireLogged("is a dead letter after attempt 2: another endpoint of this source", 1)
	})
}

// Both deliveries have the same body and URL.
func TestPendingDeliveryDoesNotAbsorbThatOfAnotherEndpoint(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, singleAttempt())
		billing := route{path: "/", secrets: "a"}
		analytics := route{path: "/", secrets: "b"}
		deliver(t, a.Webhook(billing.sender("stripe"), storeEvent), billing.request(t, "stripe", "1"))
		deliver(t, a.another(setup{}).Webhook(analytics.sender("stripe"), storeEvent), analytics.request(t, "stripe", "1"))
		a.drain()
		a.requireOrders("1")
		requireContains(t, a.onlyDeadLetter().LastError, "its own Sender.Source")
	})
}

func TestWorkerLeavesTheEventOfAnotherService(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		billing := route{path: "/", secrets: "a b"}
		deliver(t, a.Webhook(billing.sender("stripe"), storeEvent), billing.request(t, "stripe", "1"))

		analytics := a.another(setup{})
		analytics.Webhook(route{secrets: "c"}.sender("stripe"), func(tx *gorm.DB, _ webhook.Event) error { return createOrder(tx, "counted") })
		analytics.runOnce()
		analytics.requireLogged("an endpoint with other secrets has received the event", 1)

		rotated := a.another(setup{})
		rotated.Webhook(route{secrets: "b"}.sender("stripe"), storeEvent)
		rotated.drain()
		a.requireOrders("1")
	})
}

func TestEventOfAnotherEndpointHoldsNothingBack(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		billing := route{path: "/billing", secrets: "a b"}
		analytics := route{path: "/analytics", secrets: "b a"}
		sender := billing.sender("stripe")
		sender.OrderingKey = func(webhook.Event) (string, error) { return "customer", nil }
		endpoint := a.Webhook(sender, storeEvent)
		for _, id := range []string{"1", "2"} {
			deliver(t, endpoint, billing.request(t, "stripe", id))
			deliver(t, endpoint, analytics.request(t, "stripe", id))
			a.runOnce()
		}
		a.requireOrders("1", "2")
		a.drain()
		a.requireCounts(0, 2)
	})
}

func TestMarksFitBesideTheLongestDigestName(t *testing.T) {
	digest := idempotency.Digest{Name: strings.Repeat("d", 1024), Sum: idempotency.SHA256().Sum}
	plugin := idempotency.Config{Sources: map[string]idempotency.SourceConfig{"stripe": {Digest: digest}}}
	eachEntryPoint(t, setup{plugin: plugin}, func(t *testing.T, a *app, enter entryPoint) {
		many := route{path: "/", secrets: "a"}
		for i := range 200 {
			many.secrets += fmt.Sprint(" ", i)
		}
		other := route{path: "/", secrets: "b"}
		for range 2 {
			requireEqual(t, "settled", enter(a, many.sender("stripe"), many.request(t, "stripe", "1"), "1"), true)
		}
		requireEqual(t, "other endpoint is settled", enter(a, other.sender("stripe"), other.request(t, "stripe", "1"), "1"), false)
		a.requireOrders("1")
	})
}

// Marks must not hide the digest, whichever side has them.
func TestMarkedKeyIsComparedWithAnUnmarkedDelivery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		r := route{path: "/", secrets: "a"}
		do := func(id, body string) error {
			_, err := idempotency.Do(a.db, "square", id, []byte(body), func(tx *gorm.DB) error { return createOrder(tx, id) })
			return err
		}
		endpoint := webhook.Handler(a.db, r.sender("square"), storeEvent)
		deliver(t, endpoint, r.request(t, "square", "1"))
		requireNoError(t, do("1", `{"id":"1","event_id":"1"}`))
		requireError(t, do("1", "other"), idempotency.ErrDigestMismatch)

		requireNoError(t, do("2", `{"id":"2","event_id":"2"}`))
		deliver(t, endpoint, r.request(t, "square", "2"))
		requireNoError(t, do("3", "other"))
		requireStatus(t, serve(endpoint, r.request(t, "square", "3")), http.StatusUnprocessableEntity)
		a.requireOrders("1", "2", "3")
	})
}

func TestKeyOutlivesTheResendWindow(t *testing.T) {
	windows := map[string]time.Duration{"stripe": 30 * day, "paddle": 90 * day, "square": 28 * day, "standard": 90 * day}
	eachEntryPoint(t, setup{}, func(t *testing.T, a *app, enter entryPoint) {
		r := route{path: "/", secrets: "a"}
		var want []string
		for provider, window := range windows {
			enter(a, r.sender(provider), r.request(t, provider, provider), provider)
			a.sweepAfter(window + time.Hour)
			enter(a, r.sender(provider), r.request(t, provider, provider), provider)
			want = append(want, provider)
			a.requireOrders(want...)
			a.sweepAfter(2 * day)
			requireEqual(t, provider+": keys two days later", a.count("idempotency_keys"), 0)
		}
		a.requireLogged("would be reprocessed", 0)
	})
}

func TestRetentionOfTheApplicationIsNotExtended(t *testing.T) {
	t.Parallel()
	configs := map[string]idempotency.Config{
		"all sources": {Retention: 30 * day},
		"one source":  {Sources: map[string]idempotency.SourceConfig{"paddle": {Retention: 30 * day}}},
	}
	for name, config := range configs {
		t.Run(name, func(t *testing.T) {
			eachEntryPoint(t, setup{plugin: config}, func(t *testing.T, a *app, enter entryPoint) {
				r := route{path: "/", secrets: "a"}
				enter(a, r.sender("paddle"), r.request(t, "paddle", "1"), "1")
				a.requireLogged("can be redelivered for 90 days and would be reprocessed", 1)
				a.sweepAfter(30*day + time.Hour)
				requireEqual(t, "keys", a.count("idempotency_keys"), 0)
			})
		})
	}
}
