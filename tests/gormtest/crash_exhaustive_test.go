//go:build exhaustive

package gormtest_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/pipehint"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestCacheHidesNoRequestFromCrashPoints(t *testing.T) {
	t.Parallel()
	inTransaction := func(db *gorm.DB) error { return db.Transaction(readTimes(5)) }
	ignoresAFailedRead := func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		if db.Find(&[]fixture.Wallet{}).RowsAffected == 0 {
			return "unknown wallet", nil
		}
		return creditsInHandler(ctx, db, event)
	}
	testdb.Each(t, func(t *testing.T) {
		runCrashPoints(t, afterCachedLookup(16, inTransaction, creditsAfterCommit)).assertFailure(t, "after COMMIT.*"+lostWriteFailure)
		runCrashPoints(t, afterCachedLookup(16, inTransaction, creditsInHandler)).assertPassed(t)

		runCrashPoints(t, afterCachedLookup(4, readWallet, ignoresAFailedRead)).assertFailure(t, "acknowledged but not committed")
		runCrashPoints(t, afterCachedLookup(4, readWallet, creditsInHandler)).assertPassed(t)
	})
}

func TestCrashPointsFollowsADeliveryThatGrows(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		runCrashPoints(t, func(ctx context.Context, db *gorm.DB, event int) (any, error) {
			if _, err := creditsInHandler(ctx, db, event); err != nil || event < 2 {
				return "thanks", err
			}
			return db.Find(&[]fixture.Wallet{}).RowsAffected, nil
		}).assertFailure(t, "got a different response")
	})
}

func TestReadBeforeTheCallHidesNoneAfterItFromCrashPoints(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		runCrashPoints(t, func(ctx context.Context, db *gorm.DB, event int) (any, error) {
			if event == 2 || event == 3 {
				if err := readWallet(db); err != nil {
					return nil, err
				}
			}
			_, err := creditsInHandler(ctx, db, event)
			return readWallet(db) == nil, err
		}).assertFailure(t, "got a different response")
	})
}

func TestCacheDoesNotRepeatTheCrashesOfSQLThatVaries(t *testing.T) {
	t.Parallel()
	pay := func(tx *gorm.DB, event int) error {
		var lookupErr error
		if event < 2 {
			lookupErr = readWallet(tx)
		}
		withLiteral := tx.Where(fmt.Sprint("id <> -", event)).Session(&gorm.Session{})
		return errors.Join(lookupErr, readTimes(3)(withLiteral), atomicAdd(tx))
	}
	testdb.Each(t, func(t *testing.T) {
		warmRequests := countRequests(t, handling(pay)) - 1
		orders := 2 + 2*warmRequests
		runCrashPoints(t, withOrders(orders, orderNotFound, pay)).assertPassed(t)
	})
}

// withOrders returns a delivery that has data for a number of events. The handler of any later event calls missing.
func withOrders(orders int, missing func(*gorm.DB) error, pay func(tx *gorm.DB, event int) error) gormtest.Deliver {
	return handling(func(tx *gorm.DB, event int) error {
		if event >= orders {
			return missing(tx)
		}
		return pay(tx, event)
	})
}

func orderNotFound(*gorm.DB) error { return gorm.ErrRecordNotFound }

func TestCrashPointsSaysHowManyEventsToSeed(t *testing.T) {
	t.Parallel()
	pay := func(tx *gorm.DB, _ int) error { return errors.Join(readTimes(3)(tx), atomicAdd(tx)) }
	rejects := func(tx *gorm.DB) error { return idempotency.Respond(tx, 404, "no such order") }
	applications := map[string]func(orders int) gormtest.Deliver{
		"error":     func(orders int) gormtest.Deliver { return withOrders(orders, orderNotFound, pay) },
		"nil":       func(orders int) gormtest.Deliver { return withOrders(orders, fixture.NoopHandler, pay) },
		"rejection": func(orders int) gormtest.Deliver { return withOrders(orders, rejects, pay) },
		"return before the call": func(orders int) gormtest.Deliver {
			return func(ctx context.Context, db *gorm.DB, event int) (any, error) {
				if event >= orders {
					return "ignored", nil
				}
				return handling(pay)(ctx, db, event)
			}
		},
	}
	testdb.Each(t, func(t *testing.T) {
		for name, seeded := range applications {
			t.Run(name, func(t *testing.T) {
				failure := runCrashPoints(t, seeded(12)).text
				advice := regexp.MustCompile(`seed data for at least (\d+) events`).FindStringSubmatch(failure)
				if advice == nil || strings.Contains(failure, "ROLLBACK") {
					t.Fatalf("got failure %q, want one that asks for more data, and does not blame a rollback", failure)
				}
				needed, err := strconv.Atoi(advice[1])
				fixture.RequireNoError(t, err)
				runCrashPoints(t, seeded(needed)).assertPassed(t)
				runCrashPoints(t, seeded(2)).assertFailure(t, "event 2 .*seed .*data")
			})
		}
	})
}

// Events 0 and 1 have no crash. Nor has the last one, which may lack its data.
func TestCrashPointsNeedsOneEventForEachCrash(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, pay := range map[string]func(tx *gorm.DB, event int) error{
			"one path": func(tx *gorm.DB, _ int) error { return errors.Join(readTimes(5)(tx), atomicAdd(tx)) },
			"three payment methods": func(tx *gorm.DB, event int) error {
				switch event % 3 {
				case 0:
					return errors.Join(tx.First(&fixture.Wallet{}).Error, tx.Exec("UPDATE wallets SET balance = balance + 1").Error)
				case 1:
					return errors.Join(tx.Last(&fixture.Wallet{}).Error, tx.Exec("UPDATE wallets SET balance = balance + 2").Error)
				default:
					return errors.Join(tx.Find(&[]fixture.Order{}).Error, tx.Exec("update wallets SET balance = balance + 3").Error)
				}
			},
			"a comment that changes": func(tx *gorm.DB, _ int) error {
				return tx.Exec("/*" + rand.Text() + "*/ UPDATE wallets SET balance = balance + 1").Error
			},
		} {
			t.Run(name, func(t *testing.T) {
				crashes := 2 * countRequests(t, handling(pay))
				orders := 2 + crashes
				lastEvent := 0
				runCrashPoints(t, func(ctx context.Context, db *gorm.DB, event int) (any, error) {
					lastEvent = event
					return withOrders(orders, orderNotFound, pay)(ctx, db, event)
				}).assertLog(t, fmt.Sprintf("tested %d crash points", crashes))
				if lastEvent != orders {
					t.Errorf("the last event is %d, want %d", lastEvent, orders)
				}
			})
		}
	})
}

// countRequests returns the number of requests of event 1, which must store no response.
func countRequests(t *testing.T, deliver gormtest.Deliver) int {
	t.Helper()
	recorder := gormtest.Record(t, fixture.OpenWallets(t, fixture.DBOptions{}))
	earlier := 0
	for event := range 2 {
		earlier = len(recorder.Statements())
		_, err := deliver(t.Context(), recorder.DB(), event)
		fixture.RequireNoError(t, err)
	}
	statements := len(recorder.Statements()) - earlier
	pool, err := recorder.DB().DB()
	fixture.RequireNoError(t, err)
	if sendsBeginWithClaim := pipehint.Supports(pool); sendsBeginWithClaim {
		return statements - 1
	}
	return statements
}

func TestCrashPointsAcceptsARowThatIsWrittenOnce(t *testing.T) {
	t.Parallel()
	then := func(next func(*gorm.DB) error) gormtest.Deliver {
		return handling(func(tx *gorm.DB, _ int) error { return errors.Join(creditOnce(tx), next(tx)) })
	}
	responds := func(status int, body any) gormtest.Deliver {
		return then(func(tx *gorm.DB) error { return idempotency.Respond(tx, status, body) })
	}
	testdb.Each(t, func(t *testing.T) {
		runCrashPoints(t, responds(200, "a quote")).assertLog(t, untestedWallets)
		runCrashPoints(t, then(insertAnOrder)).assertLog(t, untestedWallets)
		runCrashPoints(t, responds(204, nil)).assertPassed(t)
		runCrashPoints(t, then(fixture.NoopHandler), gormtest.WithoutRows()).assertLog(t, untestedWallets)
		runCrashPoints(t, then(insertAnOrder), gormtest.WithExempt("orders")).assertPassed(t)
	})
}

func insertAnOrder(db *gorm.DB) error { return db.Create(&fixture.Order{Event: "any"}).Error }

// The second call keeps statistics, or tries a stored job that a worker would otherwise run.
func TestCrashPointsAcceptsAnOptionalSecondCall(t *testing.T) {
	t.Parallel()
	deliver := func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		response, err := creditsInHandler(ctx, db, event)
		if err == nil {
			_ = fixture.ViaDo(db, fmt.Sprint("optional ", event), insertAnOrder)
		}
		return response, err
	}
	testdb.Each(t, func(t *testing.T) {
		runCrashPoints(t, deliver, gormtest.WithExempt("orders")).assertPassed(t)
		runCrashPoints(t, deliver).assertPassed(t)
	})
}

func TestCrashPointsAcceptsEventsThatShareARow(t *testing.T) {
	t.Parallel()
	upsert := clause.OnConflict{Columns: []clause.Column{{Name: "id"}}, DoUpdates: clause.AssignmentColumns([]string{"balance"})}
	deliveries := map[string]gormtest.Deliver{
		"upsert":        inHandler(func(tx *gorm.DB) error { return tx.Clauses(upsert).Create(&fixture.Wallet{ID: 3, Balance: 1}).Error }),
		"Save":          inHandler(func(tx *gorm.DB) error { return tx.Omit("UpdatedAt").Save(&fixture.Wallet{ID: 1, Balance: 1}).Error }),
		"FirstOrCreate": inHandler(func(tx *gorm.DB) error { return tx.FirstOrCreate(&fixture.Wallet{}, fixture.Wallet{ID: 3}).Error }),
		"conditional":   inHandler(creditOnceConditionally),
		"status check":  inHandler(creditOnce),
		"created before the call": func(ctx context.Context, db *gorm.DB, event int) (any, error) {
			if err := db.Clauses(clause.OnConflict{DoNothing: true}).Create(&fixture.Wallet{ID: 3}).Error; err != nil {
				return nil, err
			}
			return inHandler(activateWallet)(ctx, db, event)
		},
		"rejection": handling(func(tx *gorm.DB, event int) error {
			if event > 0 {
				return idempotency.Respond(tx, 422, "already paid")
			}
			return errors.Join(atomicAdd(tx), idempotency.Respond(tx, 200, "paid"))
		}),
	}
	testdb.Each(t, func(t *testing.T) {
		for name, deliver := range deliveries {
			t.Run(name, func(t *testing.T) { runCrashPoints(t, deliver).assertLog(t, untestedWallets) })
		}
	})
}

func TestReadsDoNotExcuseAnEarlyAcknowledgement(t *testing.T) {
	t.Parallel()
	inTransaction := func(db *gorm.DB) error { return db.Transaction(readWallet) }
	inNestedTransaction := func(db *gorm.DB) error { return db.Transaction(inTransaction) }
	withLock := func(db *gorm.DB) error { return readWallet(db.Clauses(fixture.ForUpdate)) }
	testdb.Each(t, func(t *testing.T) {
		for _, before := range []func(*gorm.DB) error{fixture.NoopHandler, inTransaction, inNestedTransaction, withLock} {
			runCrashPoints(t, creditsInBackground(before)).assertFailure(t, earlyAcknowledgementFailure)
		}
	})
}

func TestCrashPointsFailsIfOnlyTheFirstEventUsesItsHandle(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		global := fixture.OpenWallets(t, fixture.DBOptions{})
		deliver := func(ctx context.Context, db *gorm.DB, event int) (any, error) {
			if event > 0 {
				db = global
			}
			return creditsInHandler(ctx, db, event)
		}
		runTool(t, func(t testing.TB) {
			gormtest.CrashPoints(t, global, deliver, gormtest.WithTimeout(fixture.LongTimeout))
		}).assertFailure(t, "succeeded before it sent any write.*db argument")
	})
}

// Existing tests start a worker like this. The crashes then reach only the endpoint.
func TestCrashPointsAcceptsAnEndpointThatStoresAndStartsAWorker(t *testing.T) {
	t.Parallel()
	deliver := func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		in, err := inbox.New(db, inbox.Config{})
		if err != nil {
			return nil, err
		}
		in.Handle("s", func(tx *gorm.DB, _ inbox.Message) error { return atomicAdd(tx) })
		if err := in.Add(db, inbox.Message{Source: "s", ID: fmt.Sprint(event)}); err != nil {
			return nil, err
		}
		go func() {
			<-ctx.Done()
			_ = in.RunOnce(context.WithoutCancel(ctx))
		}()
		return "accepted", nil
	}
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		gormtest.MigrateInbox(t, db)
		runTool(t, func(t testing.TB) {
			gormtest.CrashPoints(t, db, deliver, gormtest.WithTimeout(fixture.LongTimeout), gormtest.WithExempt("idempotency_keys_inbox"))
		}).assertLog(t, "tested [1-9][0-9]* crash points")
	})
}

// The documentation of CrashPoints says to call an inbox's handler directly, and a test that uses RunOnce is sent there.
func TestCrashPointsOnTheHandlerOfAnInbox(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		crash := func(deliver func(outside *gorm.DB) gormtest.Deliver) *toolOutcome {
			dsn := testdb.Of(t).InboxDSN(t)
			db := fixture.OpenWallets(t, fixture.DBOptions{DSN: dsn})
			outside := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}).WithContext(idempotency.WithoutScope(t.Context()))
			return runTool(t, func(t testing.TB) {
				gormtest.CrashPoints(t, db, deliver(outside), gormtest.WithTimeout(fixture.LongTimeout), gormtest.WithExempt("idempotency_keys_inbox"))
			})
		}
		serve := func(handle func(*gorm.DB, webhook.Event) error) gormtest.Deliver {
			endpoint := func(db *gorm.DB) http.Handler { return webhook.Handler(db, webhook.GitHub(fixture.Secret), handle) }
			return gormtest.Serve(endpoint, func(event int) *http.Request { return gormtest.GitHub(event).Request(fixture.Secret) })
		}

		crash(func(*gorm.DB) gormtest.Deliver {
			return serve(func(tx *gorm.DB, _ webhook.Event) error { return atomicAdd(tx) })
		}).assertPassed(t)
		crash(func(outside *gorm.DB) gormtest.Deliver {
			return serve(func(tx *gorm.DB, _ webhook.Event) error {
				return errors.Join(fixture.WriteOrder(outside), atomicAdd(tx))
			})
		}).assertFailure(t, "the write was not rolled back")
		crash(func(*gorm.DB) gormtest.Deliver { return addAndRunOnce }).assertFailure(t, "for an inbox, see the documentation of CrashPoints")
	}, testdb.RowLocks)
}

func addAndRunOnce(ctx context.Context, db *gorm.DB, event int) (any, error) {
	in, err := inbox.New(db, inbox.Config{})
	if err != nil {
		return nil, err
	}
	in.Handle("s", func(tx *gorm.DB, _ inbox.Message) error { return atomicAdd(tx) })
	if err := in.Add(db, inbox.Message{Source: "s", ID: fmt.Sprint(event)}); err != nil {
		return nil, err
	}
	return "accepted", in.RunOnce(ctx)
}

// The tools compare each column of an updated row. MySQL cannot convert arbitrary bytes to text for that.
func TestCrashPointsSeesAChangeInAnyKindOfColumn(t *testing.T) {
	t.Parallel()
	const create = `CREATE TABLE things (id binary(2) PRIMARY KEY, bytes blob, name text, flags bit(8), doc json, place point,
		amount double, kind enum('a', 'b'), seen datetime(6))`
	const insert = `INSERT INTO things VALUES (x'e3b0', x'fe', 'tea', 254, '{}', POINT(0.1, 1), 0.1, 'a', NULL)`
	testdb.Each(t, func(t *testing.T) {
		for assignment, changes := range map[string]bool{
			"bytes = x'ff'":         true,
			"bytes = NULL":          true,
			"name = 'TEA'":          true,
			"name = 'tea '":         true,
			"place = POINT(0.1, 2)": true,
			"seen = '2000-01-01'":   true,
			"bytes = x'fe'":         false,
		} {
			db := fixture.OpenDB(t, fixture.DBOptions{})
			fixture.MustExec(t, db, create)
			fixture.MustExec(t, db, insert)
			update := func(tx *gorm.DB) error { return tx.Exec("UPDATE things SET " + assignment).Error }
			outcome := runTool(t, func(t testing.TB) {
				gormtest.CrashPoints(t, db, inHandler(update), gormtest.WithTimeout(fixture.LongTimeout))
			})
			if changes {
				outcome.assertLog(t, "event 0 changed rows in things, but event 1 did not")
			} else {
				outcome.assertFailure(t, "no event changed a row")
			}
		}
	}, testdb.MySQL)
}
