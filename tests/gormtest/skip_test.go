package gormtest_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strconv"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// skipUnknownWallet takes every error of its lookup for a missing wallet.
func skipUnknownWallet(db *gorm.DB) error {
	if readWallet(db) != nil {
		return idempotency.ErrSkip
	}
	return nil
}

func TestCrashPointsFailsASkipThatLosesTheEvent(t *testing.T) {
	t.Parallel()
	beforeTheCall := func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		if err := skipUnknownWallet(db); err != nil {
			return nil, err
		}
		return creditsInHandler(ctx, db, event)
	}
	inWithBefore := func(_ context.Context, db *gorm.DB, event int) (any, error) {
		lookUp := func(context.Context, string) error { return skipUnknownWallet(db) } // Without its context, the call misses the failure.
		return idempotency.Do(db, "s", fmt.Sprint(event), nil, atomicAdd, idempotency.WithBefore(lookUp))
	}
	testdb.Each(t, func(t *testing.T) {
		const want = "acknowledged with ErrSkip but not committed when the connection broke .* SELECT .*wallets"
		runCrashPoints(t, beforeTheCall).assertFailure(t, want)
		runCrashPoints(t, inWithBefore).assertFailure(t, want)
	})
}

func TestCrashPointsFailsAPermanentErrorThatLosesTheEvent(t *testing.T) {
	t.Parallel()
	deliver := func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		if err := readWallet(db); err != nil {
			return nil, idempotency.Permanent(err)
		}
		return creditsInHandler(ctx, db, event)
	}
	afterAnotherCall := func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		if _, err := idempotency.Do(db, "audit", fmt.Sprint(event), nil, fixture.NoopHandler); err != nil {
			return nil, err
		}
		return deliver(ctx, db, event)
	}
	endpoint := func(db *gorm.DB) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			event, err := strconv.Atoi(r.URL.RawQuery)
			fixture.AssertNoError(t, err)
			if _, err := deliver(r.Context(), db, event); err != nil {
				webhook.Error(w, r, err)
			}
		})
	}
	request := func(event int) *http.Request {
		return httptest.NewRequest(http.MethodPost, fmt.Sprint("/?", event), nil)
	}
	testdb.Each(t, func(t *testing.T) {
		const want = "but was not committed, when the connection broke .* SELECT .*wallets"
		runCrashPoints(t, deliver).assertFailure(t, want)
		runCrashPoints(t, afterAnotherCall).assertFailure(t, want)
		runCrashPoints(t, gormtest.Serve(endpoint, request)).assertFailure(t, "acknowledged but not committed")
	})
}

// The call overrules Permanent in a handler. After the commit, it loses nothing.
func TestCrashPointsPassesAHarmlessPermanentError(t *testing.T) {
	t.Parallel()
	inTheHandler := inHandler(func(tx *gorm.DB) error { return idempotency.Permanent(atomicAdd(tx)) })
	afterTheCommit := func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		if _, err := creditsInHandler(ctx, db, event); err != nil {
			return nil, err
		}
		return nil, idempotency.Permanent(readWallet(db))
	}
	testdb.Each(t, func(t *testing.T) {
		runCrashPoints(t, inTheHandler).assertPassed(t)
		runCrashPoints(t, afterTheCommit).assertPassed(t)
	})
}

// The call overrules a handler's skip after a real failure, so it must do so after a simulated one.
func TestCrashPointsPassesAnOverruledSkip(t *testing.T) {
	t.Parallel()
	handler := func(tx *gorm.DB) error {
		if err := skipUnknownWallet(tx); err != nil {
			return err
		}
		return atomicAdd(tx)
	}
	endpoint := func(db *gorm.DB) http.Handler {
		return webhook.Handler(db, webhook.GitHub("secret"), func(tx *gorm.DB, _ webhook.Event) error { return handler(tx) })
	}
	request := func(event int) *http.Request { return gormtest.GitHub(event).Request("secret") }
	testdb.Each(t, func(t *testing.T) {
		runCrashPoints(t, inHandler(handler)).assertPassed(t)
		runCrashPoints(t, gormtest.Serve(endpoint, request)).assertPassed(t)
	})
}

// A lookup that skips only a missing row is correct anywhere.
func TestCrashPointsPassesASkipForOneError(t *testing.T) {
	t.Parallel()
	deliver := func(_ context.Context, db *gorm.DB, event int) (any, error) {
		lookUp := func(ctx context.Context, _ string) error {
			err := readWallet(db.WithContext(ctx))
			if errors.Is(err, gorm.ErrRecordNotFound) {
				return idempotency.ErrSkip
			}
			return err
		}
		return idempotency.Do(db, "s", fmt.Sprint(event), nil, atomicAdd, idempotency.WithBefore(lookUp))
	}
	testdb.Each(t, func(t *testing.T) { runCrashPoints(t, deliver).assertPassed(t) })
}

// afterOldDuplicateCheck returns a delivery that skips an event if the event's wallet exists, and otherwise creates it.
func afterOldDuplicateCheck(respond func(*gorm.DB) error) gormtest.Deliver {
	return func(_ context.Context, db *gorm.DB, event int) (any, error) {
		created := fixture.Wallet{ID: 100 + event}
		found := db.Find(&fixture.Wallet{}, created.ID)
		if found.Error != nil {
			return nil, found.Error
		}
		if found.RowsAffected > 0 {
			return nil, idempotency.ErrSkip
		}
		return idempotency.Do(db, "s", fmt.Sprint(event), nil, func(tx *gorm.DB) error {
			if err := tx.Create(&created).Error; err != nil {
				return err
			}
			return respond(tx)
		})
	}
}

func TestToolsTakeASkippedDuplicateForAnEmptyResponse(t *testing.T) {
	t.Parallel()
	responds := func(tx *gorm.DB) error { return idempotency.Respond(tx, http.StatusCreated, "created") }
	testdb.Each(t, func(t *testing.T) {
		runCrashPoints(t, afterOldDuplicateCheck(fixture.NoopHandler)).assertPassed(t)
		runHammer(t, fixture.OpenWallets(t, fixture.DBOptions{}), afterOldDuplicateCheck(fixture.NoopHandler)).assertPassed(t)
		runCrashPoints(t, afterOldDuplicateCheck(responds)).assertFailure(t, "a duplicate of event 0 got a different response")
	})
}

// An event without its data is also skipped without a crash, so the failure must not blame the crash.
func TestCrashPointsAsksForTheDataOfASkippedEvent(t *testing.T) {
	t.Parallel()
	hasDataForTwoEvents := func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		err := readWallet(db)
		if event >= 2 {
			return nil, idempotency.ErrSkip
		}
		if err != nil {
			return nil, err
		}
		return creditsInHandler(ctx, db, event)
	}
	testdb.Each(t, func(t *testing.T) {
		runCrashPoints(t, hasDataForTwoEvents).assertFailure(t, "event 2 failed .*only a duplicate may be skipped.*seed data")
	})
}

// Association's Append updates its owner's timestamp, which may still have the value that Create gave it.
func TestCrashPointsNamesAnUnchangedTimestamp(t *testing.T) {
	t.Parallel()
	createdAt := time.Date(2020, time.January, 1, 0, 0, 0, 0, time.UTC)
	slowFrom := func(firstSlowEvent int) gormtest.Deliver {
		return handling(func(tx *gorm.DB, event int) error {
			created := fixture.Wallet{ID: 100 + event, UpdatedAt: createdAt}
			if err := tx.Create(&created).Error; err != nil {
				return err
			}
			now := createdAt
			if event >= firstSlowEvent {
				now = now.Add(time.Second)
			}
			return tx.Model(&created).UpdateColumn("updated_at", now).Error
		})
	}
	testdb.Each(t, func(t *testing.T) {
		runCrashPoints(t, slowFrom(2)).assertFailure(t, `rows changed in wallets: got 2, want 1.*updated_at.*WithExempt\("wallets"\)`)
		runCrashPoints(t, slowFrom(2), gormtest.WithExempt("wallets")).assertPassed(t)
	})
}

// webhook.Handler retries a transient failure, so a test with only such failures would never reach the code around it.
func TestCrashPointsFindsABugAroundARetryingEndpoint(t *testing.T) {
	t.Parallel()
	ignoresTheStatus := func(db *gorm.DB) http.Handler {
		endpoint := webhook.Handler(db, webhook.GitHub("secret"), func(tx *gorm.DB, _ webhook.Event) error { return atomicAdd(tx) })
		return http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { endpoint.ServeHTTP(httptest.NewRecorder(), r) })
	}
	request := func(event int) *http.Request { return gormtest.GitHub(event).Request("secret") }
	testdb.Each(t, func(t *testing.T) {
		runCrashPoints(t, gormtest.Serve(ignoresTheStatus, request)).assertFailure(t, "acknowledged but not committed")
	})
}
