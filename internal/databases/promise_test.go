package databases_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/webhook"
)

var errUndo = errors.New("the handler's own")

func do(db *gorm.DB, id string, handler func(*gorm.DB) error, opts ...idempotency.Option) error {
	_, err := idempotency.Do(db, "shop", id, nil, handler, opts...)
	return err
}

// calls are the ways to call. The caller of the joined one takes no notice of its error.
var calls = map[string]func(db *gorm.DB, id string, handler func(*gorm.DB) error) error{
	"standalone": func(db *gorm.DB, id string, handler func(*gorm.DB) error) error { return do(db, id, handler) },
	"joined": func(db *gorm.DB, id string, handler func(*gorm.DB) error) error {
		tx := db.Begin()
		return errors.Join(do(tx, id, handler), tx.Commit().Error)
	},
}

// hold keeps an event in flight, until the function is called that it returns.
func hold(t *testing.T, db *gorm.DB, id string) (finish func()) {
	held, release, done := make(chan struct{}), make(chan struct{}), make(chan error)
	go func() {
		done <- do(db, id, func(tx *gorm.DB) error { close(held); <-release; return order(id)(tx) })
	}()
	select {
	case <-held:
	case err := <-done:
		t.Fatalf("the handler did not run: %v", err)
	}
	finish = sync.OnceFunc(func() { close(release); ok(t, <-done) })
	t.Cleanup(finish)
	return finish
}

func events(n int) (list []idempotency.Event) {
	for i := range n {
		list = append(list, idempotency.Event{ID: fmt.Sprint(i)})
	}
	return list
}

func orders(tx *gorm.DB, fresh []idempotency.Event) error {
	return tx.Create(make([]Order, len(fresh))).Error
}

func TestIDsAreComparedByTheirBytes(t *testing.T) {
	each(t, everywhere, func(t *testing.T, k kind) {
		db, _ := k.open(t)
		long := strings.Repeat("x", 1023)
		ids := []string{"evt_a", "evt_A", "evt_a ", "evt_á", "evt_a\u0301", "7", "007", "7.0", "😀", "😁", long + "a", long + "b"}
		var batch []idempotency.Event
		for _, id := range ids {
			ok(t, errors.Join(do(db, id, order(id)), do(db, id, order(id))))
			batch = append(batch, idempotency.Event{ID: id})
		}
		for _, source := range []string{"shop", "Shop", "shop ", long[:255]} {
			_, err := idempotency.DoBatch(db, source, batch, orders)
			ok(t, err)
		}
		holds(t, db, 48, 48)
	})
}

func TestExistingCodeJoinsTheHandler(t *testing.T) {
	each(t, everywhere, func(t *testing.T, k kind) {
		db, _ := k.open(t)
		write, committed := order("e"), 0
		undone := func(tx *gorm.DB) error { return errors.Join(write(tx), errUndo) }
		handler := func(tx *gorm.DB) error {
			var all sync.WaitGroup
			for range 100 { // more than PostgreSQL has savepoints for
				all.Go(func() { _ = write(db) })
			}
			all.Wait()
			fails(t, db.Exec("INSERT INTO nowhere VALUES (1)").Error, nil, "nowhere")
			fails(t, tx.Exec("INSERT INTO nowhere VALUES (1)").Error, nil, "nowhere")
			for _, handle := range []*gorm.DB{db, tx} {
				fails(t, handle.Transaction(undone), errUndo, "")
				fails(t, do(handle, "inner", undone), errUndo, "")
			}
			rows, err := db.Model(&Order{}).Limit(2).Rows()
			ok(t, err)
			for rows.Next() {
				ok(t, do(db, "inner", write))
			}
			raw, err := idempotency.Tx(db)
			ok(t, err)
			_, err = raw.Exec("INSERT INTO orders (event) VALUES (?)", "e")
			return errors.Join(err, write(tx), write(db.WithContext(tx.Statement.Context)), db.Connection(write),
				db.Transaction(write, &sql.TxOptions{Isolation: sql.LevelReadCommitted}),
				idempotency.AfterCommit(tx, func(context.Context) { committed++ }))
		}
		fails(t, do(db, "e", func(tx *gorm.DB) error { ok(t, handler(tx)); return errUndo }), errUndo, "")
		holds(t, db, 0, 0)
		ok(t, do(db, "e", handler))
		holds(t, db, 2, 106)
		if committed != 1 {
			t.Errorf("AfterCommit ran %d times", committed)
		}
	})
}

func TestHandlerThatGoesWrongLeavesNothing(t *testing.T) {
	each(t, everywhere, func(t *testing.T, k kind) {
		db, _ := k.open(t)
		for name, wrong := range map[string]func(tx *gorm.DB) error{
			"COMMIT":        func(tx *gorm.DB) error { tx.Exec("COMMIT"); return nil },
			"Commit":        func(tx *gorm.DB) error { tx.Commit(); return nil },
			"Rollback":      func(tx *gorm.DB) error { tx.Rollback(); return nil },
			"deletes a key": func(tx *gorm.DB) error { tx.Exec("DELETE FROM `idempotency_keys`"); return nil },
			"leaves rows":   func(tx *gorm.DB) error { tx.Model(&Order{}).Rows(); return errUndo },
			"raw COMMIT":    func(tx *gorm.DB) error { tx.Statement.ConnPool.ExecContext(t.Context(), "COMMIT"); return nil },
			"raw key delete": func(tx *gorm.DB) error {
				tx.Statement.ConnPool.ExecContext(t.Context(), "DELETE FROM idempotency_keys")
				return nil
			},
		} {
			for way, call := range calls {
				t.Run(name+", "+way, func(t *testing.T) {
					fails(t, call(db, "e", func(tx *gorm.DB) error { ok(t, order("e")(tx)); return wrong(tx) }), nil, "")
					holds(t, db, 0, 0)
				})
			}
		}
	})
}

func TestHandleOfAnEndedHandlerDoesNothing(t *testing.T) {
	each(t, everywhere, func(t *testing.T, k kind) {
		db, _ := k.open(t)
		var kept *gorm.DB
		ok(t, do(db, "e", func(tx *gorm.DB) error { kept = tx; return nil }))
		fails(t, order("e")(kept), sql.ErrTxDone, "")
		fails(t, idempotency.Respond(kept, 200, nil), idempotency.ErrNoScope, "")
		holds(t, db, 1, 0)
	})
}

// The key of a handler that hangs is free again when its context ends.
func TestEndOfTheContextEndsTheTransaction(t *testing.T) {
	each(t, everywhere, func(t *testing.T, k kind) {
		db, _ := k.open(t)
		ctx, cancel := context.WithCancel(t.Context())
		fails(t, do(db.WithContext(ctx), "e", func(tx *gorm.DB) error {
			ok(t, order("e")(tx))
			cancel()
			_, err := idempotency.DoBatch(db.WithContext(idempotency.WithoutScope(t.Context())), "shop", []idempotency.Event{{ID: "e"}}, orders,
				idempotency.WithWait(time.Minute))
			return err
		}), context.Canceled, "")
		holds(t, db, 1, 1)
	})
}

func TestReplayAndWorkBefore(t *testing.T) {
	each(t, everywhere, func(t *testing.T, k kind) {
		db, _ := k.open(t)
		_, err := idempotency.Replay(db, "shop", "e", nil)
		fails(t, err, idempotency.ErrKeyNotFound, "")
		charges := 0
		for range 2 {
			value, result, err := idempotency.DoValue(db, "shop", "e", nil, func(tx *gorm.DB) (int, error) { return charges, order("e")(tx) },
				idempotency.WithBefore(func(context.Context, string) error { charges++; return nil }))
			if err != nil || value != 1 || charges != 1 || time.Since(result.ClaimedAt).Abs() > 20*time.Minute {
				t.Errorf("%d after %d charges: %+v, %v", value, charges, result, err)
			}
		}
		if result, err := idempotency.Replay(db, "shop", "e", nil); err != nil || string(result.Body) != "1" {
			t.Errorf("%+v, %v", result, err)
		}
		holds(t, db, 1, 1)
	})
}

func TestRequestsTakeEffectOnce(t *testing.T) {
	each(t, everywhere, func(t *testing.T, k kind) {
		db, _ := k.open(t)
		sender := webhook.GitHub("secret") // whose events share an earlier id
		sender.Verify = func(http.Header, []byte) error { return nil }
		endpoint := webhook.Handler(db, sender, func(tx *gorm.DB, e webhook.Event) error { return order(e.ID)(tx) }, idempotency.WithWait(time.Minute))
		var all sync.WaitGroup
		for i := range 20 {
			all.Go(func() {
				w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", strings.NewReader("{}"))
				r.Header = http.Header{"X-Github-Delivery": {"d"}, "X-Github-Hook-Id": {fmt.Sprint(i % 4)}, "Content-Type": {"application/json"}}
				if endpoint.ServeHTTP(w, r); w.Code != http.StatusOK {
					t.Errorf("%d %s", w.Code, w.Body)
				}
			})
		}
		all.Wait()
		holds(t, db, 4, 4)
	})
}

func TestSweeperDeletesWhatHasEnded(t *testing.T) {
	each(t, everywhere, func(t *testing.T, k kind) {
		db, _ := k.open(t)
		for _, source := range []string{"old", "new"} {
			_, err := idempotency.DoBatch(db, source, events(700), orders)
			ok(t, err)
		}
		key, err := idempotency.Lookup(t.Context(), db, "new", "1")
		ok(t, err)
		if kept := key.ExpiresAt.Sub(key.ClaimedAt); kept != 30*24*time.Hour {
			t.Errorf("a key is kept for %v", kept)
		}
		ok(t, db.Exec("UPDATE idempotency_keys SET expires_at = ? WHERE source = 'old'", time.Now().UTC().Add(-time.Minute).Format(time.DateTime)).Error)
		sweeper, err := idempotency.NewSweeper(db, idempotency.SweeperConfig{BatchSize: 300, Pause: time.Millisecond})
		ok(t, err)
		if report, err := sweeper.Sweep(t.Context()); err != nil || report.Deleted != 700 || report.Batches != 3 || !report.CaughtUp {
			t.Errorf("%+v, %v", report, err)
		}
		holds(t, db, 700, 1400)
	})
}

// refuses wants every way in to name what is wrong with the table.
func refuses(t *testing.T, db *gorm.DB, words string) {
	t.Helper()
	_, err := idempotency.DoBatch(db, "shop", events(3), orders)
	for _, err := range []error{err, do(db, "e", order("e")), calls["joined"](db, "e", order("e")), idempotency.CheckSchema(t.Context(), db)} {
		fails(t, err, idempotency.ErrSchema, words)
	}
	holds(t, db, 0, 0)
}
