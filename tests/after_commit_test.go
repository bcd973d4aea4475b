package tests

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// AfterCommit's functions run once, in order, when the effect is there for everybody and the connection is free.
func TestAfterCommitCallbacksRunInOrder(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &logRecorder{}
		db := openDB(t, dbOptions{maxConns: 1, gorm: gorm.Config{Logger: logs}})
		ctx, cancel := context.WithCancel(context.WithValue(t.Context(), testContextKey{}, "mine"))
		defer cancel()
		var ran []string
		register := func(tx *gorm.DB, name string) error {
			return idempotency.AfterCommit(tx, func(ctx context.Context) {
				ran = append(ran, name)
				if ctx.Value(testContextKey{}) != "mine" || ctx.Err() != nil {
					t.Errorf("%s: the context is another one, or has ended: %v", name, ctx.Err())
				}
				assertOrderCount(t, db, "e", 1)
				requireReplay(t, db.WithContext(ctx), "e") // the key is free to ask for
				requireNoError(t, db.WithContext(ctx).Create(&order{Event: "after"}).Error)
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
				writeOrder(tx),
			)
		})
		requireNoError(t, err) // a panic after the commit changes nothing
		if !slices.Equal(ran, []string{"first", "second"}) {
			t.Errorf("%q ran", ran)
		}
		lines := logs.linesAt("error")
		if len(lines) != 1 || !strings.Contains(lines[0], "AfterCommit") || strings.Contains(lines[0], "SECRET") {
			t.Errorf("the log says %q, want one line about the panic, without its text", lines)
		}
	})
}

// What a handler wants to do after the commit, and what it answers, is forgotten with the work that it belongs to: a
// transaction inside, an inner call or all of the delivery.
func TestRollbackDiscardsAfterCommitCallbacks(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		var ran []string
		register := func(tx *gorm.DB, name string) {
			t.Helper()
			requireNoError(t, idempotency.AfterCommit(tx, func(context.Context) { ran = append(ran, name) }))
		}
		registerAndFail := func(tx *gorm.DB) error {
			register(tx, "undone")
			_, err := idempotency.Do(tx, "s", "inner", nil, func(tx *gorm.DB) error {
				register(tx, "undone inner")
				return nil
			})
			return errors.Join(err, errRollback)
		}
		for _, failure := range []error{errRollback, nil} {
			result, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
				register(tx, "outer")
				requireError(t, tx.Transaction(func(tx *gorm.DB) error {
					register(tx, "undone alone")
					return errRollback
				}), errRollback)
				for _, handle := range []*gorm.DB{tx, db, tx} { // also after others have used the transaction
					requireError(t, handle.Transaction(func(tx *gorm.DB) error {
						return errors.Join(idempotency.Respond(tx, 500, nil), registerAndFail(tx))
					}), errRollback)
				}
				_, err := idempotency.Do(tx, "s", "failed", nil, registerAndFail)
				requireError(t, err, errRollback)
				_, err = idempotency.Do(tx, "s", "kept", nil, func(tx *gorm.DB) error {
					register(tx, "kept")
					return nil
				})
				if len(ran) > 0 {
					t.Errorf("%q ran before the commit", ran)
				}
				return errors.Join(err, idempotency.Respond(tx, 201, nil), failure)
			})
			requireError(t, err, failure)
			if failure == nil && (result.Status != 201 || !slices.Equal(ran, []string{"outer", "kept"})) {
				t.Errorf("answered %d, and %q ran", result.Status, ran)
			}
		}
	})
}

// Nobody tells the library when the caller's transaction commits, so AfterCommit is refused there; and so is what is no
// handler.
func TestAfterCommitRequiresStandaloneHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		mustNotBeCalled := func(context.Context) { t.Error("it ran") }
		err := db.Transaction(func(tx *gorm.DB) error {
			requireError(t, idempotency.AfterCommit(tx, mustNotBeCalled), idempotency.ErrNoScope)
			_, err := idempotency.Do(tx, "s", "joined", nil, func(tx *gorm.DB) error {
				requireUnsupported(t, idempotency.AfterCommit(tx, mustNotBeCalled))
				_, err := idempotency.Do(tx, "s", "inner", nil, func(tx *gorm.DB) error {
					requireUnsupported(t, idempotency.AfterCommit(tx, mustNotBeCalled))
					return nil
				})
				return err
			})
			return err
		})
		requireNoError(t, err)
		_, err = idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			requireUnsupported(t, idempotency.AfterCommit(tx, nil))
			outside := db.WithContext(idempotency.WithoutScope(t.Context()))
			requireError(t, idempotency.AfterCommit(outside, mustNotBeCalled), idempotency.ErrNoScope)
			own := outside.Begin()
			defer own.Rollback()
			requireError(t, idempotency.AfterCommit(own.WithContext(tx.Statement.Context), mustNotBeCalled), idempotency.ErrNoScope)
			_, err := idempotency.Tx(outside)
			requireError(t, err, idempotency.ErrNoScope)
			return nil
		})
		requireNoError(t, err)
	})
}
