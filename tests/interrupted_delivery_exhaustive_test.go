//go:build exhaustive

package tests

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
				return writeOrder(tx)
			}},
			"unseen by the handler": {handler: func(tx *gorm.DB, cancel func()) error {
				defer cancel()
				return writeOrder(tx)
			}},
			"replaced by another error": {handler: func(_ *gorm.DB, cancel func()) error {
				cancel()
				return errRollback
			}},
			"joined": {
				handler: func(tx *gorm.DB, cancel func()) error {
					defer cancel()
					return writeOrder(tx)
				},
				joined: true, // The caller's transaction has a different context.
			},
		} {
			t.Run(id, func(t *testing.T) {
				dsn := testdb.Of(t).DSN(t)
				db := openDB(t, dbOptions{dsn: withShortBusyTimeout(dsn), maxConns: 4})
				other := openDB(t, dbOptions{dsn: dsn})
				t.Cleanup(func() { requirePoolIdle(t, db) }) // Runs after the holder has ended.
				switch id {
				case "held":
					holdKey(t, other, "s", id, nil)
				case "held in this process":
					holdKey(t, db, "s", id, nil)
				case "blocked":
					foreign := other.Begin()
					defer foreign.Rollback()
					mustExec(t, foreign, `INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at)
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
						}, idempotency.WithWait(longTimeout))
						if !errors.Is(err, context.Canceled) || errors.Is(err, idempotency.ErrInFlight) {
							t.Errorf("%s: got %v, want context.Canceled and not ErrInFlight", id, err)
						}
						return nil
					}
					if run.joined {
						requireNoError(t, other.Transaction(deliver))
					} else {
						_ = deliver(db)
					}
					cancel()
					assertNoKey(t, other, "s", id)
				}
				assertOrderCount(t, other, "e", 0)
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
		db, trace := openTraced(t, dbOptions{
			dsn: dsn,
			gorm: gorm.Config{Logger: stepLogger{
				Interface: logger.Discard,
				afterStep: func(step string) {
					if step == "complete" {
						completed()
					}
				},
			}},
		})
		other := openDB(t, dbOptions{dsn: dsn})
		for round := range 3 * 50 {
			id := fmt.Sprintf("e%d", round)
			ctx, cancel := context.WithCancel(t.Context())
			completed = func() {}
			trace.beforeEach(nil)
			switch round % 3 {
			case 0:
				completed = cancel
			case 1:
				completed = func() { time.AfterFunc(rand.N(2*time.Millisecond), cancel) }
			case 2:
				trace.beforeStep("commit", func(*pgx.Conn) { cancel() })
			}
			_, err := idempotency.Do(db.WithContext(ctx), "s", id, nil, placeOrder(id))
			cancel()
			// Use one statement, because the server may still be committing.
			rows := queryValue[int](t, other, `SELECT (SELECT count(*) FROM idempotency_keys WHERE event_id = ?) +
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
			_, err = idempotency.Do(other, "s", id, nil, placeOrder(id), idempotency.WithWait(longTimeout))
			requireNoError(t, err)
			assertOrderCount(t, other, id, 1)
		}
		requirePoolIdle(t, db)
	})
}
