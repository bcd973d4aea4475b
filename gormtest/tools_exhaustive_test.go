//go:build exhaustive

package gormtest

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

func TestToolsPassCorrectHandlers(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for name, deliver := range correctHandlers {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			Hammer(t, openShop(t), deliver, WithTimeout(generousTimeout))
			CrashPoints(t, openShop(t), deliver, WithTimeout(generousTimeout))
			recorded := Record(t, openShop(t))
			for range 2 {
				if _, err := deliver(t.Context(), recorded.DB(), 0); err != nil {
					t.Error(err)
				}
			}
		})
	}
}

func TestToolsFindWrongHandlers(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for _, handler := range wrongHandlers {
		for tool, want := range map[string]string{"Hammer": handler.wantHammer, "CrashPoints": handler.wantCrashPoints} {
			t.Run(handler.name+"/"+tool, func(t *testing.T) {
				t.Parallel()
				db := openShop(t)
				timeout := generousTimeout
				if handler.name == "a handler that hangs" {
					timeout = 3 * time.Second // This is long enough to reach the statement that hangs.
				}
				requireFailure(t, want, func(test *fakeTest) { tools[tool](test, db, handler.deliver(t), WithTimeout(timeout)) })
				requireCleanedUp(t, db)
			})
		}
	}
}

// The tools keep the handle's configuration.
func TestToolsWorkOnAnyHandle(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for name, open := range map[string]func(t testing.TB) *gorm.DB{
		"prepared statements": func(t testing.TB) *gorm.DB {
			return openShopWith(t, postgres.Config{DSN: DSN(t)}, gorm.Config{PrepareStmt: true}, idempotency.Config{Table: "my_keys"})
		},
		"simple protocol": func(t testing.TB) *gorm.DB {
			server := postgres.Config{DSN: DSN(t), PreferSimpleProtocol: true}
			return openShopWith(t, server, gorm.Config{SkipDefaultTransaction: true}, idempotency.Config{})
		},
		"pipelined": func(t testing.TB) *gorm.DB {
			config, err := pgx.ParseConfig(DSN(t))
			if err != nil {
				t.Fatal(err)
			}
			return openShopWith(t, postgres.Config{Conn: pipeline.OpenDB(stdlib.GetConnector(*config))}, gorm.Config{}, idempotency.Config{})
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for _, tool := range tools {
				tool(t, open(t), deliver, WithEvents(5))
				requireFailure(t, "stocks: UPDATE", func(test *fakeTest) {
					tool(test, open(t), func(ctx context.Context, db *gorm.DB, event int) (any, error) {
						return nil, errors.Join(sell(db), db.Transaction(func(tx *gorm.DB) error {
							_, err := deliver(ctx, tx, event)
							return err
						}))
					})
				})
			}
			RequireSingleConn(t, open(t), func(db *gorm.DB) error {
				_, err := deliver(t.Context(), db, 0)
				return err
			})
		})
	}
	mocked, _ := NewMock(t)
	requireFailure(t, "requires the pgx driver", func(test *fakeTest) { Record(test, mocked) })
}

// The handler's goroutine has lost the tool's label, because its call has another context.
func TestTimeoutNamesThePositionOfAHandlerWithItsOwnContext(t *testing.T) {
	t.Parallel()
	db := openShop(t)
	release := make(chan struct{})
	defer close(release)
	hangs := func(_ context.Context, db *gorm.DB, event int) (any, error) {
		return idempotency.Do(db.WithContext(context.Background()), "shop", eventID(event), nil, func(*gorm.DB) error {
			<-release
			return errTry
		})
	}
	requireFailure(t, "timed out after 3s at .*exhaustive_test.go", func(test *fakeTest) { Hammer(test, db, hangs, WithTimeout(3*time.Second)) })
}

// Only exempt tables and headers may change with each delivery.
func TestExemptNames(t *testing.T) {
	t.Parallel()
	var requests atomic.Int64
	noisy := func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		_, err := deliver(ctx, db, event)
		header := map[string][]string{"X-Request-Id": {fmt.Sprint(requests.Add(1))}}
		return &idempotency.Result{Header: header}, errors.Join(err, writeAudit(db, "delivered"))
	}
	for _, tool := range tools {
		tool(t, openShop(t), noisy, WithExempt("public.audits", "x-request-id"))
		requireFailure(t, "audits: INSERT", func(test *fakeTest) { tool(test, openShop(t), noisy, WithExempt("stocks", "X-Request-Id")) })
		requireFailure(t, "different response.*X-Request-Id", func(test *fakeTest) { tool(test, openShop(t), noisy, WithExempt("audits")) })
	}
}

// A handler that changes no row passes if it stores a response, or with WithoutRows.
func TestHandlersThatChangeNoRow(t *testing.T) {
	t.Parallel()
	for _, tool := range tools {
		tool(t, openShop(t), func(_ context.Context, db *gorm.DB, event int) (any, error) {
			return idempotency.Do(db, "shop", eventID(event), nil, func(tx *gorm.DB) error { return idempotency.Respond(tx, 200, "pong") })
		}, WithTimeout(generousTimeout))
		tool(t, openShop(t), func(_ context.Context, db *gorm.DB, event int) (any, error) {
			return idempotency.Do(db, "shop", eventID(event), nil, nothing)
		}, WithTimeout(generousTimeout), WithoutRows())
	}
}

// An event that is rejected throughout the burst is retried, as its provider would do.
func TestHammerRetriesRejectedEvents(t *testing.T) {
	t.Parallel()
	var deliveries atomic.Int64
	Hammer(t, openShop(t), func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		if event == 1 && deliveries.Add(1) <= 10 {
			return nil, errTry
		}
		return deliver(ctx, db, event)
	}, WithTimeout(generousTimeout))
}
