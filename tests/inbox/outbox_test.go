package inbox_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// transactions returns the ways to run fn in a transaction. fn receives the handle to pass to Add.
func transactions(a *app) map[string]func(id string, fn func(*gorm.DB) error) error {
	idempotent := func(id string, fn func(*gorm.DB) error) error {
		_, err := idempotency.Wrap(a.db).Idempotent("shop", id, nil, fn)
		return err
	}
	ways := map[string]func(string, func(*gorm.DB) error) error{
		"Idempotent": idempotent,
		"Idempotent, with its context on another goroutine": func(id string, fn func(*gorm.DB) error) error {
			return idempotent(id, func(tx *gorm.DB) error {
				return <-inBackground(func() error { return fn(a.db.WithContext(tx.Statement.Context)) })
			})
		},
		"Idempotent, with conditions": func(id string, fn func(*gorm.DB) error) error {
			return idempotent(id, func(tx *gorm.DB) error { return fn(tx.Model(&order{}).Where("id = ?", 1)) })
		},
		"Transaction": func(_ string, fn func(*gorm.DB) error) error { return a.db.Transaction(fn) },
		"Transaction, with prepared statements": func(_ string, fn func(*gorm.DB) error) error {
			return a.db.Session(&gorm.Session{PrepareStmt: true}).Transaction(fn)
		},
		"Idempotent in Transaction": func(id string, fn func(*gorm.DB) error) error {
			return a.db.Transaction(func(tx *gorm.DB) error {
				_, err := idempotency.Do(tx, "shop", id, nil, fn)
				return err
			})
		},
	}
	if !testdb.IsContextOnly() {
		ways["Idempotent, with the global handle"] = func(id string, fn func(*gorm.DB) error) error {
			return idempotent(id, func(*gorm.DB) error { return fn(a.db) })
		}
	}
	return ways
}

func TestAddCommitsAndRollsBackWithItsTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.Handle(jobs, storeMessage)
		observer := a.another(setup{})
		ways := transactions(a)
		for name, inTransaction := range ways {
			err := inTransaction(name, func(db *gorm.DB) error {
				if err := a.Add(db, job("rolled back in "+name)); err != nil {
					return err
				}
				return errHandler
			})
			requireError(t, err, errHandler)

			var pendingBeforeCommit int64
			requireNoError(t, inTransaction(name, func(db *gorm.DB) error {
				addErr := errors.Join(a.Add(db, job(name)), a.Add(db, job(name)))
				stats, statsErr := observer.Stats(idempotency.WithoutScope(t.Context()))
				pendingBeforeCommit = stats.Pending
				return errors.Join(addErr, statsErr)
			}))
			requireEqual(t, name+": pending messages before the commit", pendingBeforeCommit, 0)
			a.runOnce()
		}
		a.requireOrders(slices.Collect(maps.Keys(ways))...)
	})
}

func TestAddRollsBackWithItsSavepoint(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.Handle(jobs, storeMessage)
		var want []string
		for name, inTransaction := range transactions(a) {
			requireNoError(t, inTransaction(name, func(db *gorm.DB) error {
				before := a.Add(db, job("before "+name))
				inner := db.Transaction(func(tx *gorm.DB) error {
					if err := a.Add(tx, job("inside "+name)); err != nil {
						return err
					}
					return errHandler
				})
				if !errors.Is(inner, errHandler) {
					return inner
				}
				return errors.Join(before, a.Add(db, job("after "+name)))
			}))
			want = append(want, "before "+name, "after "+name)
		}
		a.runOnce()
		a.requireOrders(want...)
	})
}

func TestAddIsRejectedWhereItWouldSurviveARollback(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		other := a.another(setup{})

		addBefore := idempotency.WithBefore(func(ctx context.Context, _ string) error { return a.Add(a.db.WithContext(ctx), job("before")) })
		_, err := idempotency.Do(a.db, "shop", "1", nil, func(*gorm.DB) error { return nil }, addBefore)
		requireError(t, err, idempotency.ErrRefused)

		var addErr error
		_, err = idempotency.Do(a.db, "shop", "2", nil, func(tx *gorm.DB) error {
			addErr = other.Add(other.db.WithContext(tx.Statement.Context), job("other pool"))
			return nil // Ignoring the error must not commit the event without its message.
		})
		requireError(t, addErr, idempotency.ErrRefused)
		requireError(t, err, idempotency.ErrRefused)
		a.requireEmpty()
	})
}

// A worker would find the handler's key, and delete the message as a duplicate.
func TestAddIsRejectedUnderItsOwnKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		_, err := idempotency.Do(a.db, jobs, "a", nil, func(tx *gorm.DB) error { return a.Add(tx, job("a")) })
		requireError(t, err, idempotency.ErrReentrant)
		a.requireEmpty()
	})
}

func TestDuplicateInAnOpenTransactionDoesNotBlockWorkers(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.Handle(jobs, storeMessage)
		a.add("a", "b")
		tx := a.db.Begin()
		defer tx.Rollback()
		requireNoError(t, a.Add(tx, job("a")))
		a.runOnce() // MySQL locks the duplicate's row, so the worker skips it.
		_, err := idempotency.Lookup(t.Context(), a.db, jobs, "b")
		requireNoError(t, err)

		requireNoError(t, tx.Commit().Error)
		a.runOnce()
		a.requireOrders("a", "b")
		a.requireEmpty()
	}, testdb.RowLocks)
}

func TestAddInATransactionRevivesADeadLetter(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, singleAttempt())
		var traces list[string]
		a.Handle(jobs, func(_ *gorm.DB, m inbox.Message) error {
			traces.add(m.Header["Trace"][0])
			return errHandler
		})
		for _, trace := range []string{"first", "second"} {
			m := inbox.Message{Source: jobs, ID: "a", Header: map[string][]string{"Trace": {trace}}}
			requireNoError(t, a.db.Transaction(func(tx *gorm.DB) error { return a.Add(tx, m) }))
			a.runOnce()
			a.requireCounts(0, 1)
		}
		requireList(t, "headers", &traces, "first", "second")
	})
}

func TestRejectedMessageLeavesTheTransactionUsable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		requireNoError(t, a.db.Transaction(func(tx *gorm.DB) error {
			requireError(t, a.Add(tx, inbox.Message{Source: jobs}), idempotency.ErrInvalidKey)
			tooLarge := inbox.Message{Source: jobs, ID: "a", Body: make([]byte, inbox.MaxMessageBytes+1)}
			requireError(t, a.Add(tx, tooLarge), inbox.ErrTooLarge)
			return createOrder(tx, "caller")
		}))
		a.requireOrders("caller")
		a.requireEmpty()
	})
}

func TestHandlerAddsMessagesAtomically(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, immediateRetries())
		a.Handle("mail", storeMessage)
		a.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			if m.Attempt == 1 {
				return errors.Join(a.Add(tx, inbox.Message{Source: "mail", ID: "rolled back"}), errHandler)
			}
			return a.Add(tx, inbox.Message{Source: "mail", ID: m.ID})
		})
		a.add("a")
		a.runOnce()
		a.requireOrders("a")
		a.requireEmpty()
	})
}

func TestExternalCallAlwaysHasTheSameKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		var keys list[string]
		var ages list[time.Duration]
		charge := func(_ context.Context, key string, m inbox.Message) (func(*gorm.DB) error, error) {
			keys.add(key)
			ages.add(m.Age.Round(time.Hour))
			switch m.Attempt {
			case 1:
				return func(tx *gorm.DB) error { return createOrder(tx, "after an error") }, errHandler
			case 2:
				return func(tx *gorm.DB) error { return failAfterWrite(tx, m) }, nil
			}
			return func(tx *gorm.DB) error { return storeMessage(tx, m) }, nil
		}
		a.HandleExternal(jobs, charge)
		a.add("a")
		a.runOnce()

		a.setPast("received_at", 2*day)
		other := a.another(setup{})
		other.HandleExternal(jobs, charge)
		other.drain()
		a.requireOrders("a")
		key := keys.all()[0]
		requireList(t, "keys", &keys, key, key, key)
		requireList(t, "ages", &ages, 0, 2*day, 2*day)

		a.add("a", "b")
		a.runOnce()
		requireEqual(t, "calls after a duplicate and a new message", len(keys.all()), 4)
		if keys.all()[3] == key {
			t.Errorf("two messages have the key %s", key)
		}
	})
}

func TestExternalCallNeedsNoWrite(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		var calls list[string]
		a.HandleExternal(jobs, func(ctx context.Context, _ string, _ inbox.Message) (func(*gorm.DB) error, error) {
			m, _ := inbox.FromContext(ctx)
			calls.add(m.ID)
			return nil, nil
		})
		for range 2 {
			a.add("a")
			a.runOnce()
			a.requireEmpty()
		}
		requireList(t, "calls", &calls, "a")
	})
}

func TestEveryExternalFailureEndsAsADeadLetter(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, immediateRetries())
		cases := failures(t)
		var runs list[string]
		a.HandleExternal(jobs, func(_ context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
			store := func(tx *gorm.DB) error { return storeMessage(tx, m) }
			if m.ID == "healthy" {
				return store, nil
			}
			runs.add(m.ID)
			return store, cases[m.ID].fail()
		})
		a.add(slices.Collect(maps.Keys(cases))...)
		a.add("healthy")
		a.runOnce()
		a.requireFailuresAreDeadLetters(cases, &runs)
	})
}

func TestExternalCallIsLimitedByTimeout(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{MaxAttempts: 1, Timeout: shortTimeout}})
		a.HandleExternal(jobs, func(ctx context.Context, _ string, _ inbox.Message) (func(*gorm.DB) error, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		})
		a.add("a")
		a.drain()
		requireEqual(t, "attempts", a.onlyDeadLetter().Attempts, 1)
	})
}

// inBothModes runs a test on each database, with and without ContextOnly. Retries are immediate.
func inBothModes(t *testing.T, test func(t *testing.T, a *app)) {
	t.Helper()
	testdb.Each(t, func(t *testing.T) {
		for name, config := range map[string]idempotency.Config{"default": {}, "ContextOnly": {ContextOnly: true}} {
			t.Run(name, func(t *testing.T) {
				s := immediateRetries()
				s.plugin = config
				a := newApp(t, s)
				test(t, a)
				a.requireLogged("outside the transaction", 0)
			})
		}
	})
}

func TestExternalCallMayWrite(t *testing.T) {
	t.Parallel()
	inBothModes(t, func(t *testing.T, a *app) {
		var calls list[int]
		a.HandleExternal(jobs, func(ctx context.Context, key string, m inbox.Message) (func(*gorm.DB) error, error) {
			calls.add(m.Attempt)
			_ = createOrder(a.db, "plain")
			_ = createOrder(a.db.WithContext(ctx), "context")
			_, _ = idempotency.Do(a.db.WithContext(ctx), "log", key, nil, func(tx *gorm.DB) error { return createOrder(tx, "once") })
			if m.Attempt == 1 {
				return func(*gorm.DB) error { return errHandler }, nil
			}
			return nil, nil
		})
		a.add("a")
		a.runOnce()
		requireList(t, "calls", &calls, 1, 2)
		a.requireOrders("plain", "plain", "context", "context", "once")
		a.requireEmpty()
	})
}

func TestContextOfAnExternalCallJoinsTheTransaction(t *testing.T) {
	t.Parallel()
	inBothModes(t, func(t *testing.T, a *app) {
		var committed list[int]
		a.Handle("next", storeMessage)
		a.HandleExternal(jobs, func(ctx context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
			derived := a.db.WithContext(context.WithoutCancel(ctx))
			return func(*gorm.DB) error {
				db := a.db.WithContext(ctx)
				err := errors.Join(
					createOrder(db, "context"),
					createOrder(derived, "derived"),
					db.Transaction(func(tx *gorm.DB) error { return createOrder(tx, "transaction") }),
					<-inBackground(func() error { return createOrder(db, "goroutine") }),
					a.Add(db, inbox.Message{Source: "next", ID: fmt.Sprint("message ", m.Attempt)}),
					idempotency.OnCommit(ctx, func(context.Context) { committed.add(m.Attempt) }),
				)
				if m.Attempt < 3 {
					return errHandler
				}
				return err
			}, nil
		})
		a.add("a")
		a.runOnce()
		a.requireOrders("context", "derived", "transaction", "goroutine", "message 3")
		requireList(t, "attempts that ran OnCommit", &committed, 3)
	})
}

func TestSkipBecauseOfAnOutageIsRetried(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		closed := a.another(setup{}).db
		pool, err := closed.DB()
		requireNoError(t, err)
		requireNoError(t, pool.Close())
		a.HandleExternal(jobs, func(context.Context, string, inbox.Message) (func(*gorm.DB) error, error) {
			return nil, fmt.Errorf("%w: no order: %w", idempotency.ErrSkip, closed.Take(&order{}).Error)
		})
		a.add("a")
		a.runOnce()
		a.requireCounts(1, 0)
	})
}

func TestRecordingWithACancelledContextNamesTheRemedy(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, singleAttempt())
		a.HandleExternal(jobs, func(ctx context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
			ctx, cancel := context.WithTimeout(ctx, patience)
			defer cancel()
			return func(*gorm.DB) error { return storeMessage(a.db.WithContext(ctx), m) }, nil
		})
		a.add("a")
		a.runOnce()
		a.requireLogged("the external call succeeded", 1)
		requireContains(t, a.onlyDeadLetter().LastError, "tx.Statement.Context")
	})
}

func TestRejectedStatementUsesUpAnAttempt(t *testing.T) {
	t.Parallel()
	inBothModes(t, func(t *testing.T, a *app) {
		var calls list[int]
		a.HandleExternal(jobs, func(_ context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
			calls.add(m.Attempt)
			return func(tx *gorm.DB) error {
				tx.Exec("COMMIT")
				return nil
			}, nil
		})
		a.add("a")
		a.runOnce()
		requireList(t, "calls", &calls, 1, 2, 3)
		requireContains(t, a.onlyDeadLetter().LastError, "rejected statement")
	})
}

func TestAddOutsideTheTransactionIsLoggedWithItsLine(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{plugin: idempotency.Config{ContextOnly: true}})
		ended, cancel := context.WithCancel(t.Context())
		cancel() // On SQLite, the write would wait for the handler's lock.
		_, err := idempotency.Do(a.db, "shop", "1", nil, func(*gorm.DB) error {
			_ = a.Add(a.db.WithContext(ended), job("a"))
			_, file, line, _ := runtime.Caller(0)
			a.requireLogged(fmt.Sprintf("the write at %s:%d ran outside", file, line-1), 1)
			return nil
		})
		requireNoError(t, err)
	})
}

// On SQLite a slow Handle function blocks the endpoint, because it holds the write lock. HandleExternal is the remedy.
func TestSlowExternalCallDoesNotBlockTheEndpoint(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		pool, err := a.db.DB()
		requireNoError(t, err)
		pool.SetMaxOpenConns(1)
		endpoint := a.Webhook(webhook.GitHub(secret), storeEvent)
		slow := newGate(t)
		a.HandleExternal(jobs, func(context.Context, string, inbox.Message) (func(*gorm.DB) error, error) {
			slow.pass()
			return nil, nil
		})
		a.add("a")
		result := inBackground(func() error { return a.RunOnce(t.Context()) })
		receive(t, slow.arrived)

		deliver(t, endpoint, gitHubRequest(t, "d1", "{}"))
		a.requireCounts(2, 0)
		slow.open()
		requireNoError(t, receive(t, result))
		a.requireOrders("d1")
	})
}
