package decisions

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestPermanentErrorRollsBack(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireFailure(t, enter(db, "e", func(tx *gorm.DB) error {
			return errors.Join(fixture.InsertOrder(tx, "e"), idempotency.Permanent(fixture.ErrRollback))
		}), idempotency.ErrPermanent)
		fixture.AssertKeyCount(t, db, "s", 0)
		fixture.AssertOrderCount(t, db, "e", 0)
	})
}

func TestPermanentErrorOfAWebhookIsUnprocessable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		err := fixture.EntryPoints["Handler"](db, "e", func(*gorm.DB) error { return idempotency.Permanent(new(json.SyntaxError)) })
		if !strings.HasSuffix(fmt.Sprint(err), fmt.Sprint(http.StatusUnprocessableEntity)) {
			t.Errorf("got %v, want status 422", err)
		}
		fixture.Eventually(t, "the failure names the handler's error type", func() bool {
			return fixture.QueryValue[int](t, db, "SELECT count(*) FROM idempotency_keys_failures WHERE reason LIKE '%json.SyntaxError%'") == 1
		})
	})
}

var errUnknownWallet = errors.New("unknown wallet")

// finalErrors make a consumer stop retrying a message.
var finalErrors = []error{idempotency.Permanent(errUnknownWallet), errors.Join(errUnknownWallet, idempotency.ErrSkip)}

func TestPermanentDoesNotHideATemporaryFailure(t *testing.T) {
	t.Parallel()
	eachConsumer(t, func(t *testing.T, enter fixture.EntryPoint) {
		db, _ := fixture.OpenLockedWallet(t, fixture.DBOptions{})
		fixture.MustExec(t, db, testdb.Of(t).ShortLockWait)
		for _, final := range finalErrors {
			err := enter(db, "locked", func(tx *gorm.DB) error {
				if err := tx.Exec("UPDATE wallets SET balance = 1 WHERE id = 1").Error; err != nil {
					return final
				}
				return nil
			})
			fixture.AssertDecision(t, err, idempotency.Pause)
			fixture.AssertError(t, err, errUnknownWallet)
		}
	}, testdb.RowLocks)
}

func TestPermanentDoesNotHideAShutdown(t *testing.T) {
	t.Parallel()
	eachConsumer(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for i, final := range finalErrors {
			ctx, shutDown := context.WithCancel(t.Context())
			fixture.AssertDecision(t, enter(db.WithContext(ctx), fmt.Sprint(i), func(*gorm.DB) error {
				shutDown()
				return final
			}), idempotency.Pause)
			shutDown()
		}
	})
}

// The statements of a WithBefore function run outside the delivery's transaction.
func TestPermanentDoesNotHideTheDatabaseFailureThatItWraps(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		conflict := batchConflict(t)(db)
		_, err := idempotency.Do(db, "s", "e", nil, fixture.MustNotRun(t), idempotency.WithBefore(func(context.Context, string) error {
			return idempotency.Permanent(fmt.Errorf("unknown wallet: %w", idempotency.Permanent(conflict)))
		}))
		fixture.AssertDecision(t, err, idempotency.Pause)
	})
}
