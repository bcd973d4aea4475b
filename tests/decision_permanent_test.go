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
