//go:build exhaustive

package claims

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// At whatever point its context is cancelled, a delivery returns context.Canceled and leaves nothing behind.
func TestCancelledDeliveryRollsBack(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for id, run := range map[string]struct {
			// If handler is nil, a timer cancels the context while the delivery waits.
			handler func(tx *gorm.DB, cancel func()) error
			joined  bool
		}{
			"held":                 {}, // Waits for another process.
			"held in this process": {}, // Waits in the in-process queue.
			"blocked":              {}, // Waits in the server, for a transaction that does not use this library.
			"seen by the handler": {handler: func(tx *gorm.DB, cancel func()) error {
				cancel()
				return fixture.WriteOrder(tx)
			}},
			"unseen by the handler": {handler: func(tx *gorm.DB, cancel func()) error {
				defer cancel()
				return fixture.WriteOrder(tx)
			}},
			"replaced by another error": {handler: func(_ *gorm.DB, cancel func()) error {
				cancel()
				return fixture.ErrRollback
			}},
			"joined": {
				handler: func(tx *gorm.DB, cancel func()) error {
					defer cancel()
					return fixture.WriteOrder(tx)
				},
				joined: true, // The caller's transaction has a different context.
			},
		} {
			t.Run(id, func(t *testing.T) {
				dsn := testdb.Of(t).DSN(t)
				db := fixture.OpenDB(t, fixture.DBOptions{DSN: fixture.WithShortBusyTimeout(dsn), MaxConns: 4})
				other := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
				t.Cleanup(func() { fixture.RequirePoolIdle(t, db) }) // Runs after the holder has ended.
				switch id {
				case "held":
					fixture.HoldKey(t, other, "s", id, nil)
				case "held in this process":
					fixture.HoldKey(t, db, "s", id, nil)
				case "blocked":
					foreign := other.Begin()
					defer foreign.Rollback()
					fixture.MustExec(t, foreign, `INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at)
						VALUES ('s', 'blocked', 'x', CURRENT_TIMESTAMP)`)
				}
				for range 30 {
					ctx, cancel := context.WithCancel(t.Context())
					if run.handler == nil {
						time.AfterFunc(rand.N(3*time.Millisecond), cancel)
					}
					deliver := func(db *gorm.DB) error {
						_, err := idempotency.Do(db.WithContext(ctx), "s", id, nil, func(tx *gorm.DB) error {
							return run.handler(tx, cancel)
						}, idempotency.WithWait(fixture.LongTimeout))
						if !errors.Is(err, context.Canceled) || errors.Is(err, idempotency.ErrInFlight) {
							t.Errorf("%s: got %v, want context.Canceled and not ErrInFlight", id, err)
						}
						return nil
					}
					if run.joined {
						fixture.RequireNoError(t, other.Transaction(deliver))
					} else {
						_ = deliver(db)
					}
					cancel()
					fixture.AssertNoKey(t, other, "s", id)
				}
				fixture.AssertOrderCount(t, other, "e", 0)
			})
		}
	})
}

// A cancellation between storing the response and the end of the commit keeps the delivery atomic. The outcome is
// unknown only if COMMIT was already in transit.
func TestCancellationDuringCommitIsAtomic(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		completed := func() {}
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{
			DSN: dsn,
			GORM: gorm.Config{Logger: fixture.StepLogger{
				Interface: logger.Discard,
				AfterStep: func(step string) {
					if step == "complete" {
						completed()
					}
				},
			}},
		})
		other := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		for round := range 3 * 50 {
			id := fmt.Sprintf("e%d", round)
			ctx, cancel := context.WithCancel(t.Context())
			completed = func() {}
			trace.BeforeEach(nil)
			switch round % 3 {
			case 0:
				completed = cancel
			case 1:
				completed = func() { time.AfterFunc(rand.N(2*time.Millisecond), cancel) }
			case 2:
				trace.BeforeStep("commit", func(*pgx.Conn) { cancel() })
			}
			_, err := idempotency.Do(db.WithContext(ctx), "s", id, nil, fixture.PlaceOrder(id))
			cancel()
			// Use one statement, because the server may still be committing.
			rows := fixture.QueryValue[int](t, other, `SELECT (SELECT count(*) FROM idempotency_keys WHERE event_id = ?) +
				(SELECT count(*) FROM orders WHERE event = ?)`, id, id)
			unknown := errors.Is(err, idempotency.ErrOutcomeUnknown)
			committed := rows == 2 && (err == nil || unknown)
			rolledBack := rows == 0 && err != nil
			if !committed && !rolledBack {
				t.Errorf("round %d: got %d rows and error %v, want both rows or neither, consistent with the error",
					round, rows, err)
			}
			if err != nil && !errors.Is(err, context.Canceled) {
				t.Errorf("round %d: got %v, want nil or context.Canceled", round, err)
			}
			cancelledBeforeCommit := round%3 == 0
			if cancelledBeforeCommit && (err == nil || unknown) {
				t.Errorf("round %d: got %v, want a rollback with a known outcome", round, err)
			}
			_, err = idempotency.Do(other, "s", id, nil, fixture.PlaceOrder(id), idempotency.WithWait(fixture.LongTimeout))
			fixture.RequireNoError(t, err)
			fixture.AssertOrderCount(t, other, id, 1)
		}
		fixture.RequirePoolIdle(t, db)
	})
}
