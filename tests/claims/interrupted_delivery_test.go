package claims

import (
	"context"
	"errors"
	"runtime"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// A handler that panics, or exits through runtime.Goexit as t.FailNow does, leaves no write, key, lock or connection
// behind. The panic propagates unchanged.
func TestPanicOrGoexitRollsBackDelivery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		type panicked struct{ value any }
		exits := map[string]func(){"panic": func() { panic(panicked{value: "value"}) }, "Goexit": runtime.Goexit}
		for depth, deliver := range map[string]func(db *gorm.DB, handler func(*gorm.DB) error) error{
			"standalone": func(db *gorm.DB, handler func(*gorm.DB) error) error {
				_, err := idempotency.Do(db, "s", "e", nil, handler)
				return err
			},
			"nested": func(db *gorm.DB, handler func(*gorm.DB) error) error {
				_, err := idempotency.Do(db, "s", "outer", nil, func(tx *gorm.DB) error {
					_, err := idempotency.Do(tx, "s", "e", nil, handler)
					return err
				})
				return err
			},
			"in a nested transaction": func(db *gorm.DB, handler func(*gorm.DB) error) error {
				_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error { return tx.Transaction(handler) })
				return err
			},
			"joined": func(db *gorm.DB, handler func(*gorm.DB) error) error {
				return db.Transaction(func(tx *gorm.DB) error {
					_, err := idempotency.Do(tx, "s", "e", nil, handler)
					return err
				})
			},
		} {
			for name, exit := range exits {
				observed := &fixture.ObservationRecorder{}
				db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Observe: observed.Add}})
				recovered := make(chan any, 1)
				go func() {
					defer func() { recovered <- recover() }()
					err := deliver(db, func(tx *gorm.DB) error {
						_ = idempotency.AfterCommit(tx, func(context.Context) { t.Error("the AfterCommit callback ran") })
						fixture.AssertNoError(t, fixture.WriteOrder(tx))
						exit()
						return nil
					})
					t.Errorf("%s, %s: the call returned %v, want it not to return", name, depth, err)
				}()
				var want any
				if name == "panic" {
					want = panicked{value: "value"}
				}
				if value := <-recovered; value != want {
					t.Errorf("%s, %s: recovered %v, want %v", name, depth, value, want)
				}
				if failed := observed.OfKind(idempotency.Failed); len(failed) == 0 || len(failed) != len(observed.All) {
					t.Errorf("%s, %s: got observations %+v, want only failures", name, depth, observed.All)
				}
				fixture.AssertNoKey(t, db, "s", "outer")
				fixture.RequireRolledBack(t, db, fixture.ErrRollback)
			}
		}
	})
}

// After recovering from a panic in a joined call, the caller can still use its transaction, and the call's writes are
// gone.
func TestCallerTxIsUsableAfterJoinedCallPanics(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		err := db.Transaction(func(tx *gorm.DB) error {
			func() {
				defer func() { _ = recover() }()
				_, _ = idempotency.Do(tx, "s", "e", nil, func(tx *gorm.DB) error {
					panic(errors.Join(fixture.WriteOrder(tx), tx.Exec(fixture.InvalidQuery).Error))
				})
			}()
			return fixture.InsertOrder(tx, "caller")
		})
		fixture.RequireNoError(t, err)
		fixture.AssertOrderCount(t, db, "caller", 1)
		fixture.RequireRolledBack(t, db, fixture.ErrRollback)
	})
}
