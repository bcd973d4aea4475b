package transactions

import (
	"context"
	"database/sql"
	"errors"
	"runtime"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// Every call with a valid key is observed once, with its outcome.
func TestEveryCallIsObservedOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		observed := &fixture.ObservationRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Observe: observed.Add}})
		failure := errors.New("not today")
		failing := func(*gorm.DB) error { return failure }
		cancelled, cancel := context.WithCancel(t.Context())
		cancel()
		failAtCommit := failing
		if testdb.Of(t).Has(testdb.DeferredConstraints) {
			fixture.MustExec(t, db, "CREATE TABLE items (order_id bigint REFERENCES orders DEFERRABLE INITIALLY DEFERRED)")
			failAtCommit = func(tx *gorm.DB) error { return tx.Exec("INSERT INTO items VALUES (-1)").Error }
		}
		tx := db.Begin(&sql.TxOptions{Isolation: sql.LevelReadCommitted}) // MySQL would lock gaps at its default level.
		defer tx.Rollback()
		for _, test := range []struct {
			db       *gorm.DB
			id, body string
			handler  func(*gorm.DB) error
			kind     idempotency.Kind
			// err is the expected error. If it is nil and kind is a failure, any error is accepted.
			err error
		}{
			{db: db, id: "e", handler: fixture.PlaceOrder("e"), kind: idempotency.Executed},
			{db: db, id: "e", handler: fixture.MustNotRun(t), kind: idempotency.Replayed},
			{
				db:      db,
				id:      "e",
				body:    "x",
				handler: fixture.MustNotRun(t),
				kind:    idempotency.Mismatch,
				err:     idempotency.ErrDigestMismatch,
			},
			{db: db, id: "held", handler: fixture.MustNotRun(t), kind: idempotency.InFlight, err: idempotency.ErrInFlight},
			{db: db, id: "f", handler: failing, kind: idempotency.Failed, err: failure},
			{
				db:      db.WithContext(cancelled),
				id:      "f",
				handler: fixture.MustNotRun(t),
				kind:    idempotency.Failed,
				err:     context.Canceled,
			},
			{db: db, id: "f", handler: func(*gorm.DB) error { panic(fixture.Secret) }, kind: idempotency.Failed},
			{db: db, id: "late", handler: failAtCommit, kind: idempotency.Failed},
			{db: tx, id: "j", handler: fixture.PlaceOrder("j"), kind: idempotency.Executed},
			{db: tx, id: "j", handler: fixture.MustNotRun(t), kind: idempotency.Replayed},
			{db: tx, id: "k", handler: failing, kind: idempotency.Failed, err: failure},
			{db: tx, id: "held", handler: fixture.MustNotRun(t), kind: idempotency.InFlight, err: idempotency.ErrInFlight},
		} {
			var held *fixture.KeyHolder
			if test.kind == idempotency.InFlight {
				if test.db == tx && !testdb.Of(t).Has(testdb.RowLocks) {
					continue // tx is the only writer.
				}
				held = fixture.HoldKey(t, db, "s", test.id, nil)
			}
			// A stall also counts as waiting, so a call that must not wait gets a limit that no stall approaches.
			waited := test.kind == idempotency.InFlight && test.db == db
			wait := fixture.LongTimeout
			if waited {
				wait = 20 * time.Millisecond
			}
			observed.All = nil
			began := time.Now()
			func() {
				defer func() { _ = recover() }()
				_, err := idempotency.Do(test.db, "s", test.id, []byte(test.body), test.handler, idempotency.WithWait(wait))
				if test.err != nil {
					fixture.AssertError(t, err, test.err)
				}
			}()
			took := time.Since(began)
			if len(observed.All) != 1 {
				t.Fatalf("%s: got %d observations, want 1: %+v", test.kind, len(observed.All), observed.All)
			}
			got := observed.All[0]
			if held != nil {
				held.Release(failure)
			}
			callMatches := got.Source == "s" && got.EventID == test.id && got.Provisional == (test.db == tx)
			wantSuccess := test.kind == idempotency.Executed || test.kind == idempotency.Replayed
			errMatches := (got.Err == nil) == wantSuccess
			if test.err != nil {
				errMatches = errMatches && errors.Is(got.Err, test.err)
			}
			if got.Kind != test.kind || got.Count != 0 || !callMatches || !errMatches {
				t.Errorf("%s %s: got observation %+v, want one that matches the call", test.kind, test.id, got)
			}
			isMeasured := got.Duration > 0 || runtime.GOOS == "windows" // Its clock can stand still for 16 ms.
			durationMatches := isMeasured && got.Duration <= took
			waitMatches := got.Waited <= got.Duration && waited == (got.Waited > wait/2)
			if !durationMatches || !waitMatches {
				t.Errorf("%s %s: got Duration %v and Waited %v, inconsistent with a call of %v",
					test.kind, test.id, got.Duration, got.Waited, took)
			}
		}
		observed.All = nil
		_, err := idempotency.Do(db, "", "e", nil, fixture.NoopHandler)
		fixture.RequireError(t, err, idempotency.ErrInvalidKey)
		if len(observed.All) > 0 {
			t.Errorf("invalid key: got observations %+v, want none", observed.All)
		}
	})
}

// Observe runs after the transaction has ended: the writes are visible, the only connection is free, and a write from
// Observe is independent, even inside another handler. A panic is logged without its text, and does not affect the
// result.
func TestObserveRunsAfterTheTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		var db *gorm.DB
		observe := func(ctx context.Context, o idempotency.Observation) {
			if ctx.Value(testContextKey{}) != "mine" {
				t.Error("got a context without the caller's value")
			}
			if o.Kind == idempotency.Executed {
				fixture.AssertOrderCount(t, db, o.EventID, 1)
			} else {
				fixture.AssertOrderCount(t, db, o.EventID, 0)
			}
			fixture.AssertNoError(t, db.WithContext(ctx).Create(&fixture.Order{Event: "observed"}).Error)
			panic(errors.New(fixture.Secret))
		}
		db = fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1, GORM: gorm.Config{Logger: logs}, Config: idempotency.Config{Observe: observe}})
		failure := errors.New("rollback")
		for id, err := range map[string]error{"e": nil, "f": failure} {
			_, got := idempotency.Do(db.WithContext(context.WithValue(t.Context(), testContextKey{}, "mine")), "s", id, nil, func(tx *gorm.DB) error {
				return errors.Join(fixture.PlaceOrder(id)(tx), err)
			})
			fixture.RequireError(t, got, err)
		}
		fixture.AssertOrderCount(t, db, "observed", 2)
		lines := logs.LinesAt("error")
		if len(lines) != 2 || !strings.Contains(lines[0], "Config.Observe") || strings.Contains(strings.Join(lines, ""), fixture.Secret) {
			t.Errorf("got log %q, want a line for each panic, without its text", lines)
		}
	})
}

// On SQLite, the library sends COMMIT before it calls Commit, so an error of that method leaves the outcome unknown.
func TestUnknownOutcomeIsObservedOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		pool, err := fixture.OpenDB(t, fixture.DBOptions{}).DB()
		fixture.RequireNoError(t, err)
		failingPool := &customPool{DB: pool, wrapTx: func(tx *sql.Tx) gorm.ConnPool { return failingCommitTx{Tx: tx} }}
		var kinds []idempotency.Kind
		observe := func(_ context.Context, o idempotency.Observation) { kinds = append(kinds, o.Kind) }
		db := fixture.OpenDB(t, fixture.DBOptions{Dialector: testdb.Of(t).PoolDialector(failingPool), Config: idempotency.Config{Observe: observe}})
		fixture.AssertError(t, fixture.ViaDo(db, "e", fixture.WriteOrder), idempotency.ErrOutcomeUnknown)
		if len(kinds) != 1 || kinds[0] != idempotency.OutcomeUnknown {
			t.Errorf("observed %v, want only %s", kinds, idempotency.OutcomeUnknown)
		}
	}, testdb.SQLite)
}
