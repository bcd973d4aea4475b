package transactions

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// AfterCommit callbacks run once, in order, after the writes are visible to other sessions and the connection has been
// released.
func TestAfterCommitCallbacksRunInOrder(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1, GORM: gorm.Config{Logger: logs}})
		ctx, cancel := context.WithCancel(context.WithValue(t.Context(), testContextKey{}, "mine"))
		defer cancel()
		var ran []string
		register := func(tx *gorm.DB, name string) error {
			return idempotency.AfterCommit(tx, func(ctx context.Context) {
				ran = append(ran, name)
				if ctx.Value(testContextKey{}) != "mine" || ctx.Err() != nil {
					t.Errorf("%s: got a different or cancelled context (error %v), want a live one with the caller's values",
						name, ctx.Err())
				}
				fixture.AssertOrderCount(t, db, "e", 1)
				fixture.RequireReplay(t, db.WithContext(ctx), "e") // The key is no longer locked.
				fixture.RequireNoError(t, db.WithContext(ctx).Create(&fixture.Order{Event: "after"}).Error)
			})
		}
		_, err := idempotency.Do(db.WithContext(ctx), "s", "e", nil, func(tx *gorm.DB) error {
			return errors.Join(
				register(tx, "first"),
				idempotency.AfterCommit(tx.WithContext(context.Background()), func(context.Context) {
					cancel()
					panic("SECRET")
				}),
				tx.Transaction(func(tx *gorm.DB) error { return register(tx, "second") }),
				fixture.WriteOrder(tx),
			)
		})
		fixture.RequireNoError(t, err) // A panic after the commit does not fail the call.
		if !slices.Equal(ran, []string{"first", "second"}) {
			t.Errorf("got callbacks %q, want first and second", ran)
		}
		lines := logs.LinesAt("error")
		if len(lines) != 1 || !strings.Contains(lines[0], "AfterCommit") || strings.Contains(lines[0], "SECRET") {
			t.Errorf("got log %q, want one line about the panic, without its text", lines)
		}
	})
}

// Callbacks and responses are discarded when the work that registered them is rolled back, whether that is a nested
// transaction, a nested call or the whole delivery.
func TestRollbackDiscardsAfterCommitCallbacks(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		var ran []string
		register := func(tx *gorm.DB, name string) {
			t.Helper()
			fixture.RequireNoError(t, idempotency.AfterCommit(tx, func(context.Context) { ran = append(ran, name) }))
		}
		registerAndFail := func(tx *gorm.DB) error {
			register(tx, "rolled back")
			_, err := idempotency.Do(tx, "s", "inner", nil, func(tx *gorm.DB) error {
				register(tx, "rolled back inner")
				return nil
			})
			return errors.Join(err, fixture.ErrRollback)
		}
		for _, failure := range []error{fixture.ErrRollback, nil} {
			result, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
				register(tx, "outer")
				fixture.RequireError(t, tx.Transaction(func(tx *gorm.DB) error {
					register(tx, "rolled back individually")
					return fixture.ErrRollback
				}), fixture.ErrRollback)
				// tx is repeated to cover the case that another handle has already used the transaction.
				for _, handle := range []*gorm.DB{tx, fixture.GlobalHandle(db, tx), tx} {
					fixture.RequireError(t, handle.Transaction(func(tx *gorm.DB) error {
						return errors.Join(idempotency.Respond(tx, 500, nil), registerAndFail(tx))
					}), fixture.ErrRollback)
				}
				_, err := idempotency.Do(tx, "s", "failed", nil, registerAndFail)
				fixture.RequireError(t, err, fixture.ErrRollback)
				_, err = idempotency.Do(tx, "s", "kept", nil, func(tx *gorm.DB) error {
					register(tx, "kept")
					return nil
				})
				if len(ran) > 0 {
					t.Errorf("got callbacks %q before the commit, want none", ran)
				}
				return errors.Join(err, idempotency.Respond(tx, 201, nil), failure)
			})
			fixture.RequireError(t, err, failure)
			if failure != nil {
				continue
			}
			if result.Status != 201 || !slices.Equal(ran, []string{"outer", "kept"}) {
				t.Errorf("got status %d and callbacks %q, want 201 and outer, kept", result.Status, ran)
			}
		}
	})
}

// A batch runs the callbacks of the transactions that commit, and discards those of the attempts that it rolls back.
func TestBatchRollbackDiscardsAfterCommitCallbacks(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		var ran []string
		events := []idempotency.Event{{ID: "good"}, {ID: "bad"}}
		_, err := idempotency.DoBatch(db, "s", events, func(tx *gorm.DB, fresh []idempotency.Event) error {
			for _, event := range fresh {
				fixture.RequireNoError(t, idempotency.AfterCommit(tx, func(context.Context) { ran = append(ran, event.ID) }))
				if event.ID == "bad" {
					return fixture.ErrRollback
				}
			}
			return nil
		})
		fixture.RequireError(t, err, fixture.ErrRollback)
		if !slices.Equal(ran, []string{"good"}) {
			t.Errorf("got callbacks %q, want only good", ran)
		}
	})
}

// The library cannot observe the commit of a caller's transaction, so AfterCommit is rejected in a joined call. It is
// also rejected outside a handler.
func TestAfterCommitRequiresStandaloneHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		mustNotBeCalled := func(context.Context) { t.Error("the rejected callback ran") }
		err := db.Transaction(func(tx *gorm.DB) error {
			fixture.RequireError(t, idempotency.AfterCommit(tx, mustNotBeCalled), idempotency.ErrNoScope)
			_, err := idempotency.Do(tx, "s", "joined", nil, func(tx *gorm.DB) error {
				fixture.RequireUnsupported(t, idempotency.AfterCommit(tx, mustNotBeCalled))
				_, err := idempotency.Do(tx, "s", "inner", nil, func(tx *gorm.DB) error {
					fixture.RequireUnsupported(t, idempotency.AfterCommit(tx, mustNotBeCalled))
					return nil
				})
				return err
			})
			return err
		})
		fixture.RequireNoError(t, err)
		_, err = idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			fixture.RequireUnsupported(t, idempotency.AfterCommit(tx, nil))
			outside := db.WithContext(idempotency.WithoutScope(t.Context()))
			fixture.RequireError(t, idempotency.AfterCommit(outside, mustNotBeCalled), idempotency.ErrNoScope)
			own := outside.Begin()
			defer own.Rollback()
			fixture.RequireError(t, idempotency.AfterCommit(own.WithContext(tx.Statement.Context), mustNotBeCalled), idempotency.ErrNoScope)
			_, err := idempotency.Tx(outside)
			fixture.RequireError(t, err, idempotency.ErrNoScope)
			return nil
		})
		fixture.RequireNoError(t, err)
	})
}
