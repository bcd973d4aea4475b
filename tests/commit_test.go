package tests

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// A handler that ends the transaction itself commits or discards its writes without the library's knowledge. The call
// reports an unknown outcome, and the next delivery relies on the state of the database. On MySQL and SQLite the
// library intercepts the call, so the delivery is rolled back instead.
func TestHandlerThatEndsItsTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		failure := errors.New("handler")
		intercepted := !testdb.Of(t).Has(testdb.PostgreSQL)
		for committed, end := range []func(*gorm.DB) *gorm.DB{(*gorm.DB).Rollback, (*gorm.DB).Commit} {
			for _, responds := range []bool{false, true} {
				for _, returns := range []error{nil, failure} {
					id := fmt.Sprintf("%d %t %v", committed, responds, returns)
					result, err := idempotency.Do(db, "s", id, nil, func(tx *gorm.DB) error {
						requireNoError(t, tx.Create(&order{Event: id}).Error)
						if responds {
							requireNoError(t, idempotency.Respond(tx, 200, nil))
						}
						if err := end(tx).Error; !intercepted {
							requireNoError(t, err)
						}
						return returns
					})
					lostHandlerErr := returns != nil && !errors.Is(err, returns)
					if result != nil || lostHandlerErr {
						t.Errorf("%s: got %+v, %v; want no result and the handler's error, if any", id, result, err)
					}
					if returns == nil && !strings.Contains(fmt.Sprint(err), "return nil or an error instead") {
						t.Errorf("%s: got %v, want the advice to return instead", id, err)
					}
					if intercepted {
						requireUnclassifiedError(t, err)
						assertOrderCount(t, db, id, 0)
						requireProcessed(t, db, id)
						continue
					}
					requireError(t, err, idempotency.ErrOutcomeUnknown)
					assertOrderCount(t, db, id, int64(committed))
					replay, err := idempotency.Do(db, "s", id, nil, placeOrder(id))
					if err != nil || replay.Replayed != (committed == 1) {
						t.Errorf("%s: redelivery: got %+v, %v; want Replayed %t", id, replay, err, committed == 1)
					}
					assertOrderCount(t, db, id, 1)
				}
			}
		}
		requirePoolIdle(t, db)
	})
}

const writesMayBeMissing = "writes may be missing"

// The retry is a duplicate, so only the log shows which event needs a repair.
func TestCommitThatCannotBePreventedIsLogged(t *testing.T) {
	t.Parallel()
	const timeout = time.Second
	afterCommit := map[string]func(tx *gorm.DB) error{
		"nil":      noopHandler,
		"response": respondJSON(1),
		"write":    writeOrder,
		"store":    saveOrder,
		"skip":     func(*gorm.DB) error { return idempotency.ErrSkip },
		"panic":    func(*gorm.DB) error { panic(errRollback) },
		"timeout": func(tx *gorm.DB) error {
			<-tx.Statement.Context.Done()
			return nil
		},
	}
	testdb.Each(t, func(t *testing.T) {
		for name, step := range afterCommit {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				logs := &logRecorder{}
				options := dbOptions{gorm: gorm.Config{Logger: logs}}
				if name == "timeout" {
					options.config.HandlerTimeout = timeout
				}
				db := openDB(t, options)
				defer assertLastErrorLogged(t, logs, `event "e" of source "s"`, writesMayBeMissing)
				defer func() { _ = recover() }()
				err := viaDo(db, "e", func(tx *gorm.DB) error {
					assertNoError(t, tx.Commit().Error)
					return step(tx)
				})
				if name != "timeout" {
					assertError(t, err, idempotency.ErrOutcomeUnknown)
				}
			})
		}
	}, testdb.PostgreSQL)
}

func TestCommitInABatchLogsItsEvents(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &logRecorder{}
		db := openDB(t, dbOptions{gorm: gorm.Config{Logger: logs}})
		_, err := idempotency.DoBatch(db, "s", eventsOf("a", "b"), func(tx *gorm.DB, _ []idempotency.Event) error { return tx.Commit().Error })
		assertError(t, err, idempotency.ErrOutcomeUnknown)
		assertLastErrorLogged(t, logs, `events ["a" "b"] of source "s"`, writesMayBeMissing)
	}, testdb.PostgreSQL)
}

func TestCommitOfTheCallersTransactionInAHandlerIsLogged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &logRecorder{}
		db := openDB(t, dbOptions{gorm: gorm.Config{Logger: logs}})
		outer := db.Begin()
		if err := viaDo(outer, "e", func(*gorm.DB) error { return outer.Commit().Error }); err == nil {
			t.Error("the call succeeded")
		}
		assertErrorsLogged(t, logs, writesMayBeMissing)
	})
}

func TestOtherEndsOfATransactionAreNotLoggedAsACommit(t *testing.T) {
	t.Parallel()
	eachOf(t, []string{"Do", "joined", "nested", "DoBatch"}, func(t *testing.T, enter entryPoint) {
		logs := &logRecorder{}
		db := openDB(t, dbOptions{gorm: gorm.Config{Logger: logs}, config: idempotency.Config{HandlerTimeout: 100 * time.Millisecond}})
		assertError(t, enter(db, "timeout", func(tx *gorm.DB) error {
			<-tx.Statement.Context.Done()
			return nil
		}), idempotency.ErrHandlerTimeout)

		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		_ = enter(db.WithContext(ctx), "cancellation", func(*gorm.DB) error {
			cancel()
			requirePoolIdle(t, db) // database/sql has rolled back.
			return nil
		})
		_ = enter(db, "error", func(*gorm.DB) error { return errRollback })
		assertErrorsLogged(t, logs)
	})
}

// All writes are committed, and the immediate retry finds the key.
func TestLastCommitOnPostgreSQLFinishesAWebhookOrAMessage(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{dsn: testdb.Of(t).InboxDSN(t)})
		handler := func(tx *gorm.DB) error { return errors.Join(writeOrder(tx), tx.Commit().Error) }
		requireNoError(t, viaRetryingHandler(db, "webhook", handler))
		assertOrderCount(t, db, "e", 1)

		in, err := inbox.New(db, inbox.Config{MaxAttempts: 1, Backoff: func(int) time.Duration { return time.Millisecond }})
		requireNoError(t, err)
		in.Handle("s", func(tx *gorm.DB, _ inbox.Message) error { return handler(tx) })
		requireNoError(t, in.Add(db, inbox.Message{Source: "s", ID: "message"}))
		eventually(t, "the message is deleted", func() bool {
			requireNoError(t, in.RunOnce(t.Context()))
			return queryValue[int](t, db, "SELECT count(*) FROM idempotency_keys_inbox") == 0
		})
		assertOrderCount(t, db, "e", 2)
	}, testdb.PostgreSQL)
}
