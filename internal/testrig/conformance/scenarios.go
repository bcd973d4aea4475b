package conformance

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

// A scenario needs a migrated database of its own, with an empty table orders (id, event). tests/transactions runs the
// scenarios on its databases, and tests/stores on the other drivers.

// IDsAreComparedByTheirBytes checks that no collation or type conversion merges keys, in Do or in DoBatch.
func IDsAreComparedByTheirBytes(t *testing.T, db *gorm.DB) {
	t.Helper()
	long := strings.Repeat("x", 1023)
	ids := []string{"evt_a", "evt_A", "evt_a ", "evt_á", "evt_a\u0301", "7", "007", "7.0", "😀", "😁", long + "a", long + "b"}
	var batch []idempotency.Event
	for _, id := range ids {
		requireSuccess(t, errors.Join(deliver(db, id, placeOrder(id)), deliver(db, id, placeOrder(id))))
		batch = append(batch, idempotency.Event{ID: id})
	}
	for _, source := range []string{"shop", "Shop", "shop ", long[:255]} {
		_, err := idempotency.DoBatch(db, source, batch, placeOrders)
		requireSuccess(t, err)
	}
	requireRows(t, db, 48, 48)
}

// ExistingCodeJoinsTheHandler checks that every way of writing commits and rolls back with the handler.
func ExistingCodeJoinsTheHandler(t *testing.T, db *gorm.DB) {
	t.Helper()
	write := placeOrder("e")
	committed := 0
	abortsOnError := db.Name() == "postgres"
	writers := int64(100)
	if abortsOnError {
		writers = 20 // Only the first 60 writes can be rolled back individually.
	}
	failing := func(tx *gorm.DB) error { return errors.Join(write(tx), errHandler) }
	handler := func(tx *gorm.DB) error {
		var wg sync.WaitGroup
		for range writers {
			wg.Go(func() { _ = write(db.WithContext(tx.Statement.Context)) })
		}
		wg.Wait()
		const duplicate = "INSERT INTO orders (id, event) VALUES (9999, ''), (9999, '')"
		requireFailure(t, db.Exec(duplicate).Error, nil)
		if !abortsOnError {
			requireFailure(t, tx.Exec(duplicate).Error, nil)
		}
		for _, handle := range []*gorm.DB{db, tx} {
			requireFailure(t, handle.Transaction(failing), errHandler)
			requireFailure(t, deliver(handle, "inner", failing), errHandler)
		}
		rows, err := db.Model(&order{}).Limit(2).Rows()
		requireSuccess(t, err)
		defer rows.Close()
		for rows.Next() {
			requireSuccess(t, deliver(db, "inner", write))
		}
		requireSuccess(t, rows.Err())
		raw, err := idempotency.Tx(db)
		requireSuccess(t, err)
		_, err = raw.Exec("INSERT INTO orders (event) VALUES ('e')")
		return errors.Join(err, write(tx), write(db.WithContext(tx.Statement.Context)), db.Connection(write),
			db.Transaction(write, &sql.TxOptions{Isolation: sql.LevelReadCommitted}),
			idempotency.AfterCommit(tx, func(context.Context) { committed++ }))
	}
	requireFailure(t, deliver(db, "e", func(tx *gorm.DB) error { requireSuccess(t, handler(tx)); return errHandler }), errHandler)
	requireRows(t, db, 0, 0)
	requireSuccess(t, deliver(db, "e", handler))
	requireRows(t, db, 2, writers+6)
	if committed != 1 {
		t.Errorf("got %d AfterCommit calls, want 1", committed)
	}
}

// MisbehavingHandlerLeavesNothing checks handlers that end their transaction or delete their key. It does not apply
// to PostgreSQL, where the handler has the plain *sql.Tx.
func MisbehavingHandlerLeavesNothing(t *testing.T, db *gorm.DB) {
	t.Helper()
	for name, misbehave := range map[string]func(tx *gorm.DB) error{
		"COMMIT":        func(tx *gorm.DB) error { tx.Exec("COMMIT"); return nil },
		"Commit":        func(tx *gorm.DB) error { tx.Commit(); return nil },
		"Rollback":      func(tx *gorm.DB) error { tx.Rollback(); return nil },
		"deletes a key": func(tx *gorm.DB) error { tx.Exec("DELETE FROM `idempotency_keys`"); return nil },
		"leaves rows": func(tx *gorm.DB) error {
			_, _ = tx.Model(&order{}).Rows() //nolint:rowserrcheck,sqlclosecheck // The leak is under test.
			return errHandler
		},
		"raw COMMIT": func(tx *gorm.DB) error { _, _ = tx.Statement.ConnPool.ExecContext(t.Context(), "COMMIT"); return nil },
		"raw key delete": func(tx *gorm.DB) error {
			_, _ = tx.Statement.ConnPool.ExecContext(t.Context(), "DELETE FROM idempotency_keys")
			return nil
		},
	} {
		for way, call := range calls {
			t.Run(name+", "+way, func(t *testing.T) {
				requireFailure(t, call(db, "e", func(tx *gorm.DB) error { requireSuccess(t, placeOrder("e")(tx)); return misbehave(tx) }), nil)
				requireRows(t, db, 0, 0)
			})
		}
	}
}

// HandleOfAnEndedHandlerDoesNothing checks a handle that is used after its handler has returned.
func HandleOfAnEndedHandlerDoesNothing(t *testing.T, db *gorm.DB) {
	t.Helper()
	var saved *gorm.DB
	requireSuccess(t, deliver(db, "e", func(tx *gorm.DB) error { saved = tx; return nil }))
	requireFailure(t, placeOrder("e")(saved), sql.ErrTxDone)
	requireFailure(t, idempotency.Respond(saved, 200, nil), idempotency.ErrNoScope)
	requireRows(t, db, 1, 0)
}

// EndOfTheContextEndsTheTransaction checks that cancellation frees the key while the handler is still running.
func EndOfTheContextEndsTheTransaction(t *testing.T, db *gorm.DB) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	requireFailure(t, deliver(db.WithContext(ctx), "e", func(tx *gorm.DB) error {
		requireSuccess(t, placeOrder("e")(tx))
		cancel()
		_, err := idempotency.DoBatch(db.WithContext(idempotency.WithoutScope(t.Context())), "shop", []idempotency.Event{{ID: "e"}}, placeOrders,
			idempotency.WithWait(time.Minute))
		return err
	}), context.Canceled)
	requireRows(t, db, 1, 1)
}

// ReplayAndWithBefore checks Replay, DoValue and WithBefore together.
func ReplayAndWithBefore(t *testing.T, db *gorm.DB) {
	t.Helper()
	_, err := idempotency.Replay(db, "shop", "e", nil)
	requireFailure(t, err, idempotency.ErrKeyNotFound)
	charges := 0
	for range 2 {
		value, result, err := idempotency.DoValue(db, "shop", "e", nil, func(tx *gorm.DB) (int, error) { return charges, placeOrder("e")(tx) },
			idempotency.WithBefore(func(context.Context, string) error { charges++; return nil }))
		if err != nil || value != 1 || charges != 1 || time.Since(result.ClaimedAt).Abs() > 20*time.Minute {
			t.Errorf("got value %d after %d charges, %+v, %v; want 1 after 1", value, charges, result, err)
		}
	}
	if result, err := idempotency.Replay(db, "shop", "e", nil); err != nil || string(result.Body) != "1" {
		t.Errorf("got %+v, %v; want the body 1", result, err)
	}
	requireRows(t, db, 1, 1)
}

// RequestsAreProcessedOnce checks concurrent duplicates at a webhook endpoint.
func RequestsAreProcessedOnce(t *testing.T, db *gorm.DB) {
	t.Helper()
	sender := webhook.GitHub("secret") // GitHub events also have a shared earlier ID.
	sender.Verify = func(http.Header, []byte) error { return nil }
	endpoint := webhook.Handler(db, sender, func(tx *gorm.DB, e webhook.Event) error { return placeOrder(e.ID)(tx) }, idempotency.WithWait(time.Minute))
	var wg sync.WaitGroup
	for i := range 20 {
		wg.Go(func() {
			w := httptest.NewRecorder()
			r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader("{}"))
			r.Header = http.Header{"X-Github-Delivery": {"d"}, "X-Github-Hook-Id": {fmt.Sprint(i % 4)}, "Content-Type": {"application/json"}}
			endpoint.ServeHTTP(w, r)
			if w.Code != http.StatusOK {
				t.Errorf("got %d %s, want 200", w.Code, w.Body)
			}
		})
	}
	wg.Wait()
	requireRows(t, db, 4, 4)
}

// SweeperDeletesExpiredKeys checks that a sweep deletes only expired keys.
func SweeperDeletesExpiredKeys(t *testing.T, db *gorm.DB) {
	t.Helper()
	for _, source := range []string{"old", "new"} {
		_, err := idempotency.DoBatch(db, source, events(700), placeOrders)
		requireSuccess(t, err)
	}
	key, err := idempotency.Lookup(t.Context(), db, "new", "1")
	requireSuccess(t, err)
	retention := key.ExpiresAt.Sub(key.ClaimedAt)
	if retention != 30*24*time.Hour {
		t.Errorf("got retention %v, want 30 days", retention)
	}
	expired := time.Now().UTC().Add(-time.Minute).Format(time.DateTime)
	if db.Name() == "postgres" {
		expired += "Z"
	}
	requireSuccess(t, db.Exec("UPDATE idempotency_keys SET expires_at = ? WHERE source = 'old'", expired).Error)
	sweeper, err := idempotency.NewSweeper(db, idempotency.SweeperConfig{BatchSize: 300, Pause: time.Millisecond})
	requireSuccess(t, err)
	if report, err := sweeper.Sweep(t.Context()); err != nil || report.Deleted != 700 || report.Batches != 3 || !report.CaughtUp {
		t.Errorf("got %+v, %v; want 700 keys deleted in 3 batches", report, err)
	}
	requireRows(t, db, 700, 1400)
}

var errHandler = errors.New("the handler failed")

type order struct {
	ID    uint
	Event string
}

func placeOrder(event string) func(*gorm.DB) error {
	return func(tx *gorm.DB) error { return tx.Create(&order{Event: event}).Error }
}

func placeOrders(tx *gorm.DB, fresh []idempotency.Event) error {
	return tx.Create(make([]order, len(fresh))).Error
}

func events(count int) []idempotency.Event {
	list := make([]idempotency.Event, count)
	for i := range list {
		list[i].ID = fmt.Sprint(i)
	}
	return list
}

func deliver(db *gorm.DB, id string, handler func(*gorm.DB) error) error {
	_, err := idempotency.Do(db, "shop", id, nil, handler)
	return err
}

// calls are the ways to deliver an event. The joined caller commits even after an error.
var calls = map[string]func(db *gorm.DB, id string, handler func(*gorm.DB) error) error{
	"standalone": deliver,
	"joined": func(db *gorm.DB, id string, handler func(*gorm.DB) error) error {
		tx := db.Begin()
		return errors.Join(deliver(tx, id, handler), tx.Commit().Error)
	},
}

func requireSuccess(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// requireFailure requires an error, which must match want unless want is nil.
func requireFailure(t *testing.T, err, want error) {
	t.Helper()
	matches := want == nil || errors.Is(err, want)
	if err == nil || !matches {
		t.Errorf("got %v, want %v", err, want)
	}
}

func requireRows(t *testing.T, db *gorm.DB, wantKeys, wantOrders int64) {
	t.Helper()
	var keys, orders int64
	requireSuccess(t, db.Model(&idempotency.IdempotencyKey{}).Count(&keys).Error)
	requireSuccess(t, db.Model(&order{}).Count(&orders).Error)
	if keys != wantKeys || orders != wantOrders {
		t.Errorf("got %d keys and %d orders, want %d and %d", keys, orders, wantKeys, wantOrders)
	}
}
