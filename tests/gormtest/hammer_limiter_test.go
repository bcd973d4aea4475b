package gormtest_test

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const limiterFailure = "the burst has raced only [0-9]+ of its 19 new events.*limiter"

var errLimited = errors.New("limited")

// deliveriesPerEvent is how often Hammer's burst delivers each event.
const deliveriesPerEvent = 10

// limitedTo returns a delivery behind a limiter that lets the burst deliver only the events below admitted. It rejects
// by count, so that the scheduler cannot change the outcome.
func limitedTo(admitted int, deliver gormtest.Deliver) gormtest.Deliver {
	var arrivals [20]atomic.Int32
	return func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		if event >= admitted && arrivals[event].Add(1) <= deliveriesPerEvent {
			return nil, errLimited
		}
		return deliver(ctx, db, event)
	}
}

// servedWith returns deliver behind an endpoint that responds to every error with one status.
func servedWith(status int, deliver gormtest.Deliver) gormtest.Deliver {
	return func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		endpoint := func(db *gorm.DB) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if _, err := deliver(r.Context(), db, event); err != nil {
					http.Error(w, "try again", status)
				}
			})
		}
		request := func(int) *http.Request { return httptest.NewRequest(http.MethodPost, "/", nil) }
		return gormtest.Serve(endpoint, request)(ctx, db, event)
	}
}

func hammerAllEvents(t *testing.T, db *gorm.DB, deliver gormtest.Deliver) *toolOutcome {
	return runTool(t, func(t testing.TB) { gormtest.Hammer(t, db, deliver, gormtest.WithTimeout(fixture.LongTimeout)) })
}

func TestHammerFailsBehindALimiter(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, deliver := range map[string]gormtest.Deliver{
			"error":        limitedTo(1, creditsInHandler),
			"429":          servedWith(http.StatusTooManyRequests, limitedTo(1, creditsInHandler)),
			"503":          servedWith(http.StatusServiceUnavailable, limitedTo(1, creditsInHandler)),
			"9 new events": limitedTo(10, creditsInHandler),
		} {
			t.Run(name, func(t *testing.T) {
				hammerAllEvents(t, fixture.OpenWallets(t, fixture.DBOptions{}), deliver).assertFailure(t, limiterFailure)
			})
		}
	})
}

func TestHammerPassesIfMostEventsRace(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		hammerAllEvents(t, fixture.OpenWallets(t, fixture.DBOptions{}), limitedTo(11, creditsInHandler)).assertPassed(t)
	})
}

// Each event is claimed and succeeds in the burst, so only the status shows this limiter.
func TestHammerFailsIfALimiterAdmitsOneDeliveryOfEachEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		var attempts [20]atomic.Int32
		limited := handling(func(tx *gorm.DB, event int) error {
			if event > 0 && attempts[event].Add(1) < deliveriesPerEvent {
				return errLimited
			}
			return atomicAdd(tx)
		})
		db := fixture.OpenWallets(t, fixture.DBOptions{Config: idempotency.Config{Wait: fixture.LongTimeout}})
		hammerAllEvents(t, db, servedWith(http.StatusTooManyRequests, limited)).assertFailure(t, limiterFailure)
	})
}

// Such failures look like a limiter's, above all if the endpoint hides their cause.
func TestHammerPassesDeliveriesThatLoseTheirRace(t *testing.T) {
	t.Parallel()
	inOwnTransaction := func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		return nil, db.Transaction(func(tx *gorm.DB) error {
			_, err := creditsInHandler(ctx, tx, event)
			return err
		})
	}
	testdb.Each(t, func(t *testing.T) {
		var attempts [20]atomic.Int32
		failsThroughoutTheBurst := handling(func(tx *gorm.DB, event int) error {
			if event > 0 && attempts[event].Add(1) <= deliveriesPerEvent {
				return errors.New("could not serialize access")
			}
			return atomicAdd(tx)
		})
		for name, test := range map[string]struct {
			wait    time.Duration
			deliver gormtest.Deliver
		}{
			"negative Wait":   {wait: -1, deliver: creditsInHandler},
			"own transaction": {deliver: inOwnTransaction},
			"conflicts":       {wait: fixture.LongTimeout, deliver: failsThroughoutTheBurst},
		} {
			t.Run(name, func(t *testing.T) {
				db := fixture.OpenWallets(t, fixture.DBOptions{Config: idempotency.Config{Wait: test.wait}})
				hammerAllEvents(t, db, servedWith(http.StatusServiceUnavailable, test.deliver)).assertPassed(t)
			})
		}
	})
}

// The manual recommends a mutex before the delivery. It delays duplicates, but rejects none.
func TestHammerPassesAMutexAroundTheDelivery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		var mu sync.Mutex
		runHammer(t, fixture.OpenWallets(t, fixture.DBOptions{}), func(ctx context.Context, db *gorm.DB, event int) (any, error) {
			mu.Lock()
			defer mu.Unlock()
			return creditsInHandler(ctx, db, event)
		}).assertPassed(t)
	})
}

func TestHammerPassesAHandlerThatAddsToTheInboxWithoutWaiting(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Wait: -1}})
		gormtest.MigrateInbox(t, db)
		in, err := inbox.New(db, inbox.Config{})
		fixture.RequireNoError(t, err)
		endpoint := func(db *gorm.DB) http.Handler {
			return webhook.Handler(db, webhook.GitHub("secret"), func(tx *gorm.DB, event webhook.Event) error {
				return in.Add(tx, inbox.Message{Source: "mail", ID: event.ID})
			})
		}
		request := func(event int) *http.Request { return gormtest.GitHub(event).Request("secret") }
		hammerAllEvents(t, db, gormtest.Serve(endpoint, request)).assertPassed(t)
	})
}
