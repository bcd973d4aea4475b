package decisions

import (
	"database/sql"
	"errors"
	"slices"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestBatchKeepsInputOrder(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		events := descendingEvents(store.MaxBatch + 20)
		db := fixture.OpenDB(t, fixture.DBOptions{})
		_, err := idempotency.DoBatch(db, "s", events, fixture.PlaceOrders)
		fixture.RequireNoError(t, err)
		requireAppliedInOrder(t, db, events)

		db = fixture.OpenDB(t, fixture.DBOptions{})
		_, err = idempotency.DoBatch(db, "s", events, func(tx *gorm.DB, fresh []idempotency.Event) error {
			if containsEvent(fresh, events[6]) {
				return fixture.ErrRollback
			}
			return fixture.PlaceOrders(tx, fresh)
		})
		fixture.RequireError(t, err, fixture.ErrRollback)
		requireAppliedInOrder(t, db, slices.Delete(events, 6, 7))
	})
}

func TestRetriedChunkKeepsInputOrder(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		faults := map[string]func(*gorm.DB) error{"conflict": batchConflict(t)}
		disconnects := map[string]string{
			"postgres": "SELECT pg_terminate_backend(pg_backend_pid())",
			"mysql":    "KILL CONNECTION_ID()",
		}
		if disconnect, ok := disconnects[testdb.Of(t).Name]; ok {
			faults["lost connection"] = func(tx *gorm.DB) error {
				return errors.Join(tx.Exec(disconnect).Error, tx.Exec("SELECT 1").Error)
			}
		}
		for name, fault := range faults {
			t.Run(name, func(t *testing.T) {
				db := fixture.OpenDB(t, fixture.DBOptions{})
				events := fixture.NumberedEvents(store.MaxBatch + 1)
				calls := 0
				_, err := idempotency.DoBatch(db, "s", events, func(tx *gorm.DB, fresh []idempotency.Event) error {
					calls++
					if calls == 1 {
						return fault(tx)
					}
					return fixture.PlaceOrders(tx, fresh)
				}, idempotency.WithWait(fixture.LongTimeout))
				fixture.RequireNoError(t, err)
				requireAppliedInOrder(t, db, events)
			})
		}
	})
}

func TestBatchStopsAtChunkThatCannotBeRetried(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		conflict := batchConflict(t)
		for name, fault := range map[string]func(*gorm.DB) error{
			"conflict":              conflict,
			"conflict and mismatch": func(tx *gorm.DB) error { return errors.Join(conflict(tx), idempotency.ErrDigestMismatch) },
			"unknown outcome":       func(*gorm.DB) error { return idempotency.ErrOutcomeUnknown },
		} {
			db := fixture.OpenDB(t, fixture.DBOptions{})
			events := fixture.NumberedEvents(store.MaxBatch + 1)
			results, _ := idempotency.DoBatch(db, "s", events, func(tx *gorm.DB, fresh []idempotency.Event) error {
				if containsEvent(fresh, events[0]) {
					return fault(tx)
				}
				return fixture.PlaceOrders(tx, fresh)
			}, idempotency.WithWait(0))
			for i, result := range results {
				if !fixture.IsRedelivered(result.Err) {
					t.Fatalf("%s: event %d: got %v, want a retryable error", name, i, result.Err)
				}
			}
			fixture.RequireUnclassifiedError(t, results[store.MaxBatch].Err)
			requireAppliedInOrder(t, db, nil)
		}
	})
}

func TestConflictOfJoinedBatchDoesNotRestartOuterHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		calls := 0
		_, err := idempotency.Do(db, "s", "outer", nil, func(tx *gorm.DB) error {
			calls++
			if calls > 1 {
				return errors.New("the handler was restarted")
			}
			fixture.RequireProcessed(t, db.WithContext(idempotency.WithoutScope(t.Context())), "inner")
			_, err := idempotency.DoBatch(tx, "s", fixture.EventsOf("inner"), fixture.PlaceOrders)
			return err
		}, idempotency.WithTxOptions(&sql.TxOptions{Isolation: sql.LevelRepeatableRead}))
		fixture.RequireSQLState(t, err, "40001")
	}, testdb.PostgreSQL)
}
