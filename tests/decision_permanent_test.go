package tests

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
)

func TestPermanentErrorRollsBack(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		requireFailure(t, enter(db, "e", func(tx *gorm.DB) error {
			return errors.Join(insertOrder(tx, "e"), idempotency.Permanent(errRollback))
		}), idempotency.ErrPermanent)
		assertKeyCount(t, db, "s", 0)
		assertOrderCount(t, db, "e", 0)
	})
}

func TestPermanentErrorOfAWebhookIsUnprocessable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		err := entryPoints["Handler"](db, "e", func(*gorm.DB) error { return idempotency.Permanent(new(json.SyntaxError)) })
		if !strings.HasSuffix(fmt.Sprint(err), fmt.Sprint(http.StatusUnprocessableEntity)) {
			t.Errorf("got %v, want status 422", err)
		}
		eventually(t, "the failure names the handler's error type", func() bool {
			return queryValue[int](t, db, "SELECT count(*) FROM idempotency_keys_failures WHERE reason LIKE '%json.SyntaxError%'") == 1
		})
	})
}

var errUnknownWallet = errors.New("unknown wallet")

// finalErrors make a consumer stop retrying a message.
var finalErrors = []error{idempotency.Permanent(errUnknownWallet), errors.Join(errUnknownWallet, idempotency.ErrSkip)}

func TestPermanentDoesNotHideATemporaryFailure(t *testing.T) {
	t.Parallel()
	eachConsumer(t, func(t *testing.T, enter entryPoint) {
		db, _ := openLockedWallet(t, dbOptions{})
		mustExec(t, db, testdb.Of(t).ShortLockWait)
		for _, final := range finalErrors {
			err := enter(db, "locked", func(tx *gorm.DB) error {
				if err := tx.Exec("UPDATE wallets SET balance = 1 WHERE id = 1").Error; err != nil {
					return final
				}
				return nil
			})
			assertDecision(t, err, idempotency.Pause)
			assertError(t, err, errUnknownWallet)
		}
	}, testdb.RowLocks)
}

func TestPermanentDoesNotHideAShutdown(t *testing.T) {
	t.Parallel()
	eachConsumer(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		for i, final := range finalErrors {
			ctx, shutDown := context.WithCancel(t.Context())
			assertDecision(t, enter(db.WithContext(ctx), fmt.Sprint(i), func(*gorm.DB) error {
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
		db := openDB(t, dbOptions{})
		conflict := batchConflict(t)(db)
		_, err := idempotency.Do(db, "s", "e", nil, mustNotRun(t), idempotency.WithBefore(func(context.Context, string) error {
			return idempotency.Permanent(fmt.Errorf("unknown wallet: %w", idempotency.Permanent(conflict)))
		}))
		assertDecision(t, err, idempotency.Pause)
	})
}
