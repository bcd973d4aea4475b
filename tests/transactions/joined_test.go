package transactions

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// Whatever the outcome of a joined call, the caller can still write in its transaction and commit it.
func TestCallersTransactionSurvivesEveryOutcome(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		other := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		fixture.RequireProcessed(t, db, "known")
		// With a single writer, the caller cannot write while another transaction holds a key.
		concurrent := testdb.Of(t).Has(testdb.RowLocks)
		if concurrent {
			fixture.HoldKey(t, other, "s", "held", nil)
		}
		for kind, transaction := range fixture.EnclosingTransactions {
			for name, test := range map[string]struct {
				id      string
				body    []byte
				handler func(*gorm.DB) error
				want    error
			}{
				"duplicate": {id: "known", handler: fixture.MustNotRun(t)},
				"mismatch": {
					id:      "known",
					body:    []byte("changed"),
					handler: fixture.MustNotRun(t),
					want:    idempotency.ErrDigestMismatch,
				},
				"in flight":   {id: "held", handler: fixture.MustNotRun(t), want: idempotency.ErrInFlight},
				"invalid key": {id: "\x00", handler: fixture.MustNotRun(t), want: idempotency.ErrInvalidKey},
				"failure": {
					id: "new",
					handler: func(tx *gorm.DB) error {
						return errors.Join(fixture.WriteOrder(tx), tx.Exec(fixture.InvalidQuery).Error, fixture.ErrRollback)
					},
					want: fixture.ErrRollback,
				},
				"Begin": {
					id:      "new",
					handler: func(tx *gorm.DB) error { return errors.Join(fixture.WriteOrder(tx), tx.Begin().Error) },
					want:    gorm.ErrInvalidTransaction,
				},
				"rows left open": {
					id: "new",
					handler: func(tx *gorm.DB) error {
						rows, err := tx.Raw(fixture.LargeQuery).Rows()
						if err == nil {
							rows.Next()
						}
						return errors.Join(err, fixture.WriteOrder(tx), fixture.ErrRollback)
					},
					want: fixture.ErrRollback,
				},
			} {
				if test.id == "held" && !concurrent {
					continue
				}
				event := name + ", " + kind
				err := transaction(db, func(tx *gorm.DB) error {
					_, err := idempotency.Do(tx, "s", test.id, test.body, test.handler)
					fixture.RequireError(t, err, test.want)
					return fixture.InsertOrder(tx, event)
				})
				fixture.RequireNoError(t, err)
				fixture.AssertOrderCount(t, db, event, 1)
				_ = idempotency.Forget(t.Context(), db, "s", "outer")
			}
		}
		fixture.AssertOrderCount(t, db, "e", 0)
		fixture.AssertNoKey(t, db, "s", "new")
	})
}

// The handler does not run in an aborted transaction. GORM's own savepoint would swallow the error, and its statement
// cache would panic.
func TestAbortedTransactionIsAnError(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{PrepareStmt: true}})
		err := db.Transaction(func(tx *gorm.DB) error {
			_ = tx.Exec(fixture.InvalidQuery).Error
			_, err := idempotency.Do(tx, "s", "e", nil, fixture.MustNotRun(t))
			return err
		})
		fixture.RequireSQLState(t, err, "25P02")
		fixture.RequireUnclassifiedError(t, err)
	}, testdb.AbortOnError)
}

// The result and the observation of a joined call are provisional. If the caller rolls back, nothing is stored and the
// next delivery runs its handler.
func TestJoinedSuccessIsProvisional(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for kind, transaction := range fixture.EnclosingTransactions {
			observed := &fixture.ObservationRecorder{}
			db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Observe: observed.Add}})
			err := transaction(db, func(tx *gorm.DB) error {
				first := fixture.RequireProcessed(t, tx, "e")
				replay := fixture.RequireReplay(t, tx, "e")
				if !first.Provisional || !replay.Provisional {
					t.Errorf("%s: got %+v and %+v, want both to be provisional", kind, first, replay)
				}
				if len(observed.All) != 2 || !observed.All[0].Provisional || !observed.All[1].Provisional {
					t.Errorf("%s: got observations %+v, want 2 provisional ones", kind, observed.All)
				}
				return fixture.ErrRollback
			})
			fixture.RequireError(t, err, fixture.ErrRollback)
			fixture.AssertNoKey(t, db, "s", "e")
			fixture.AssertOrderCount(t, db, "e", 0)
			if result := fixture.RequireProcessed(t, db, "e"); result.Provisional {
				t.Error("got a provisional result from a standalone call, want a final one")
			}
		}
	})
}

// A failure to release or roll back to the savepoint is reported, whatever the call would otherwise have returned.
func TestSavepointReleaseOrRollbackFailureIsReported(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		observed := &fixture.ObservationRecorder{}
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{DSN: dsn, Config: idempotency.Config{Observe: observed.Add}})
		admin := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		fixture.RequireProcessed(t, admin, "duplicate")
		for id, returned := range map[string]error{"duplicate": nil, "failed": fixture.ErrRollback, "executed": nil} {
			step := "ROLLBACK TO SAVEPOINT idempotency_1"
			if id == "executed" {
				step = fixture.PerDatabase[string]{Postgres: fixture.GuardedRelease, MySQL: "RELEASE SAVEPOINT idempotency_1"}.Of(t)
			}
			err := db.Transaction(func(tx *gorm.DB) error {
				session := uint32(fixture.SessionID(t, tx))
				trace.BeforeStep(step, func(*pgx.Conn) { fixture.KillSession(t, admin, session) })
				result, err := idempotency.Do(tx, "s", id, nil, func(*gorm.DB) error { return returned })
				lostHandlerErr := returned != nil && !errors.Is(err, returned)
				if result != nil || err == nil || lostHandlerErr {
					t.Errorf("%s: got %+v, %v; want an error that includes the handler's, if any", id, result, err)
				}
				return nil
			})
			if err == nil {
				t.Errorf("%s: the caller's transaction was committed", id)
			}
		}
		if n := len(observed.OfKind(idempotency.Failed)); n != 3 {
			t.Errorf("got %d observed failures, want 3", n)
		}
	}, testdb.Server)
}

// Two transactions that claim two keys in opposite order never wait for each other. The second claim returns
// ErrInFlight immediately, and its transaction can continue and retry later.
func TestKeysClaimedInOppositeOrderDoNotDeadlock(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Wait: fixture.LongTimeout}}) // A joined call ignores Wait.
		first := db.Begin()
		second := db.Begin()
		defer first.Rollback()
		defer second.Rollback()
		claim := func(tx *gorm.DB, id string) error {
			_, err := idempotency.Do(tx, "s", id, nil, fixture.PlaceOrder(id), idempotency.WithWait(fixture.LongTimeout))
			return err
		}
		fixture.RequireNoError(t, errors.Join(claim(first, "a"), claim(second, "b")))
		fixture.RequireError(t, claim(first, "b"), idempotency.ErrInFlight)
		fixture.RequireError(t, claim(second, "a"), idempotency.ErrInFlight)
		fixture.RequireNoError(t, errors.Join(first.Commit().Error, claim(second, "a"), second.Commit().Error))
		fixture.AssertOrderCount(t, db, "a", 1)
		fixture.AssertOrderCount(t, db, "b", 1)
	}, testdb.RowLocks)
}

// Concurrent joined calls on one transaction are a misuse. The failing call must not silently roll back the other.
func TestConcurrentJoinedCallsDoNotLoseWritesSilently(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		failedIn := make(chan struct{})
		otherIn := make(chan struct{})
		failedOut := make(chan struct{})
		var failed, other error
		err := db.Transaction(func(tx *gorm.DB) error {
			var calls sync.WaitGroup
			calls.Go(func() {
				defer close(failedOut)
				_, failed = idempotency.Do(tx, "s", "fails", nil, func(tx *gorm.DB) error {
					err := fixture.WriteOrder(tx)
					close(failedIn)
					<-otherIn
					return errors.Join(err, fixture.ErrRollback)
				})
			})
			calls.Go(func() {
				<-failedIn
				_, other = idempotency.Do(tx, "s", "other", nil, func(tx *gorm.DB) error {
					err := fixture.WriteOrder(tx)
					close(otherIn)
					<-failedOut
					return err
				})
			})
			calls.Wait()
			return nil
		})
		fixture.RequireError(t, failed, fixture.ErrRollback)
		if other == nil || err == nil {
			t.Errorf("got %v from the rolled-back call and %v from the commit, want two errors", other, err)
		}
		fixture.AssertOrderCount(t, db, "e", 0)
	})
}

// ClaimedAt is the time of the claim, not the start of the caller's transaction, because retention counts from it.
func TestClaimedAtIsNotTransactionStartTime(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			began := fixture.DatabaseClock(t, tx)
			fixture.Eventually(t, "the transaction is 10ms old", func() bool {
				return fixture.DatabaseClock(t, tx).Sub(began) > 10*time.Millisecond
			})
			before := fixture.DatabaseClock(t, tx)
			if result := fixture.RequireProcessed(t, tx, "e"); result.ClaimedAt.Before(before) {
				t.Errorf("got ClaimedAt %v, want %v or later", result.ClaimedAt, before)
			}
			return nil
		}))
	})
}

// A handler that delivers its own key gets ErrReentrant immediately. Otherwise the pool's handle would wait for the
// handler itself, and the transaction's handle would replay the unfinished row.
func TestKeyInsideItsOwnHandlerIsReentrant(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1})
		requireReentrant := func(db *gorm.DB, id string) {
			t.Helper()
			_, err := idempotency.Do(db, "s", id, nil, fixture.MustNotRun(t))
			fixture.RequireError(t, err, idempotency.ErrReentrant)
		}
		for kind, transaction := range fixture.EnclosingTransactions {
			err := transaction(db, func(tx *gorm.DB) error {
				_, err := idempotency.Do(tx, "s", kind, nil, func(tx *gorm.DB) error {
					requireReentrant(tx, kind)
					requireReentrant(tx.WithContext(context.Background()).Session(&gorm.Session{PrepareStmt: true}), kind)
					requireReentrant(db.WithContext(tx.Statement.Context), kind)
					requireReentrant(fixture.GlobalHandle(db, tx), kind)
					if kind == "another handler" {
						requireReentrant(tx, "outer")
					}
					return fixture.PlaceOrder(kind)(tx)
				})
				return err
			})
			fixture.RequireNoError(t, err)
			fixture.AssertOrderCount(t, db, kind, 1)
			fixture.RequireReplay(t, db, kind)
		}
	})
}

// Inside a handler, calls for other keys are joined calls, at any depth and through any handle. A failed call rolls
// back its own writes and those of the calls nested in it.
func TestNestedCallsRollBackIndependently(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for which, handle := range handlerHandles() {
			db := fixture.OpenDB(t, fixture.DBOptions{})
			result, err := idempotency.Do(db, "s", "outer", nil, func(outer *gorm.DB) error {
				_, err := idempotency.Do(handle(db, outer), "s", "kept", nil, func(tx *gorm.DB) error {
					// Each handle responds for its own event.
					return errors.Join(idempotency.Respond(outer, 201, "outer"), fixture.PlaceOrder("kept")(tx))
				})
				fixture.RequireNoError(t, err)
				_, err = idempotency.Do(handle(db, outer), "s", "rolled back", nil, func(tx *gorm.DB) error {
					fixture.RequireProcessed(t, handle(db, tx), "nested")
					fixture.RequireProcessed(t, outer, "on the outer handle")
					return errors.Join(fixture.PlaceOrder("rolled back")(tx), fixture.InsertOrder(outer, "rolled back"), fixture.ErrRollback)
				})
				fixture.RequireError(t, err, fixture.ErrRollback)
				return fixture.InsertOrder(outer, "outer")
			})
			if err != nil || result.Provisional || string(result.Body) != `"outer"` {
				t.Errorf("%s: got %+v, %v; want a final result with the outer response", which, result, err)
			}
			for id, response := range map[string]string{"outer": `"outer"`, "kept": `{"order":"kept"}`} {
				fixture.AssertOrderCount(t, db, id, 1)
				if replay := fixture.RequireReplay(t, db, id); string(replay.Body) != response {
					t.Errorf("%s, %s: got replayed body %s, want %s", which, id, replay.Body, response)
				}
			}
			for _, id := range []string{"rolled back", "nested", "on the outer handle"} {
				fixture.AssertOrderCount(t, db, id, 0)
				fixture.AssertNoKey(t, db, "s", id)
			}
		}
	}, testdb.GoroutineFallback)
}

// A joined call releases its savepoint, because many calls would otherwise accumulate them. The handler's writes need
// no savepoints of their own, since they fail as a whole.
func TestSavepointsOfAJoinedCall(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{})
		for name, test := range map[string]struct {
			handler func(tx *gorm.DB) error
			// state is the SQLSTATE of the call's error.
			state string
			want  []string
		}{
			"ignored error": {
				handler: func(tx *gorm.DB) error {
					_ = tx.Exec(fixture.InvalidQuery).Error
					return nil
				},
				state: "25P02",
				want: []string{
					fixture.GuardedSavepoint, "claim", fixture.InvalidQuery, "ROLLBACK TO SAVEPOINT idempotency_1", fixture.GuardedRelease,
				},
			},
			"write after an inner call": {
				handler: func(tx *gorm.DB) error {
					_, err := idempotency.Do(tx, "s", "inner", nil, fixture.NoopHandler)
					return errors.Join(err, tx.Exec("DELETE FROM orders").Error)
				},
				want: []string{
					fixture.GuardedSavepoint, "claim", "SAVEPOINT idempotency_2", "claim", "RELEASE SAVEPOINT idempotency_2", "DELETE FROM orders",
					fixture.GuardedRelease,
				},
			},
		} {
			fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
				trace.Drain()
				_, err := idempotency.Do(tx, "s", name, nil, test.handler)
				fixture.RequireSQLState(t, err, test.state)
				if got := trace.DrainSteps(); !slices.Equal(got, test.want) {
					t.Errorf("%s: got statements\n%q, want\n%q", name, got, test.want)
				}
				return nil
			}))
		}
	}, testdb.PostgreSQL)
}

// An uncommitted Forget does not make the next delivery of that key block in the server.
func TestUncommittedForgetDoesNotBlockDelivery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireProcessed(t, db, "e")
		tx := db.Begin()
		defer tx.Rollback()
		fixture.RequireNoError(t, idempotency.Forget(t.Context(), tx, "s", "e"))
		// The deletion is not committed. If the call blocked, it would deadlock with this test.
		fixture.RequireReplay(t, db, "e")
	})
}
