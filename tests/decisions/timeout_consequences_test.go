package decisions

import (
	"context"
	"errors"
	"net/http"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// outsideFunctions has the functions that run outside a transaction, and can end an event's retries. Each entry delivers an
// event to fn, and reports whether it would be retried.
var outsideFunctions = map[string]func(t *testing.T, db *gorm.DB, id string, fn func(context.Context) error) bool{
	"WithBefore": func(t *testing.T, db *gorm.DB, id string, fn func(context.Context) error) bool {
		before := idempotency.WithBefore(func(ctx context.Context, _ string) error { return fn(ctx) })
		decision := idempotency.Decide(fixture.ViaIdempotent(db, id, fixture.MustNotRun(t), before))
		return decision == idempotency.Retry || decision == idempotency.Pause
	},
	"HandleExternal": func(t *testing.T, db *gorm.DB, id string, fn func(context.Context) error) bool {
		fixture.RequireNoError(t, fixture.ViaInbox(db, func(in *inbox.Inbox) error {
			in.HandleExternal(id, func(ctx context.Context, _ string, _ inbox.Message) (func(*gorm.DB) error, error) {
				return nil, fn(ctx)
			})
			return in.Add(db, inbox.Message{Source: id, ID: id})
		}))
		return fixture.QueryValue[int](t, db, "SELECT count(*) FROM idempotency_keys_inbox WHERE source = ? AND run_at IS NOT NULL", id) == 1
	},
	"Accept": func(t *testing.T, db *gorm.DB, id string, fn func(context.Context) error) bool {
		called := false
		err := fixture.PostEvent(t.Context(), id, webhook.Accept(db, fixture.TrustedSender, func(ctx context.Context, _ webhook.Event) error {
			if called { // The endpoint itself retries after a transient error.
				return fixture.ErrDeclined
			}
			called = true
			return fn(ctx)
		}))
		return err != nil && err.Error() == "not acknowledged: status 500"
	},
}

func findOrder(db *gorm.DB) error { return db.Take(&fixture.Order{}, "event = ?", "missing").Error }

// afterDeadline calls send with a context whose deadline has passed.
func afterDeadline(ctx context.Context, db *gorm.DB, send func(*gorm.DB) error) error {
	ctx, cancel := context.WithTimeout(ctx, 0)
	defer cancel()
	return send(db.WithContext(ctx))
}

// readPastDeadline fails after GORM has finished the statement, as Scan can.
func readPastDeadline(ctx context.Context, db *gorm.DB) error {
	ctx, cancel := context.WithTimeout(ctx, 20*time.Millisecond)
	defer cancel()
	rows, err := db.WithContext(ctx).Raw("SELECT 1").Rows()
	if err != nil {
		return err
	}
	defer rows.Close()
	for rows.Err() == nil { // database/sql closes the rows after the deadline, and has no signal for that.
		time.Sleep(time.Millisecond)
	}
	return rows.Err()
}

func TestFinalErrorAfterATimeoutOutsideTheTransactionIsRetried(t *testing.T) {
	t.Parallel()
	scanRow := func(db *gorm.DB) error { return db.Raw("SELECT 1").Row().Scan(new(int)) }
	lookUp := func(db *gorm.DB) error {
		_, err := idempotency.Lookup(db.Statement.Context, db, "s", "other")
		return err
	}
	programs := map[string]struct {
		fail        func(context.Context, *gorm.DB) error
		wantRetried bool
	}{
		"deadline":           {fail: func(ctx context.Context, db *gorm.DB) error { return afterDeadline(ctx, db, findOrder) }, wantRetried: true},
		"deadline of Row":    {fail: func(ctx context.Context, db *gorm.DB) error { return afterDeadline(ctx, db, scanRow) }, wantRetried: true},
		"deadline of Lookup": {fail: func(ctx context.Context, db *gorm.DB) error { return afterDeadline(ctx, db, lookUp) }, wantRetried: true},
		"deadline of Rows":   {fail: readPastDeadline, wantRetried: true},
		"not found":          {fail: func(ctx context.Context, db *gorm.DB) error { return findOrder(db.WithContext(ctx)) }},
		"successful retry": {fail: func(ctx context.Context, db *gorm.DB) error {
			return errors.Join(afterDeadline(ctx, db, findOrder), findOrder(db.WithContext(ctx)))
		}, wantRetried: true},
	}
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: testdb.Of(t).InboxDSN(t)})
		for function, isRetried := range outsideFunctions {
			for name, program := range programs {
				for _, final := range []error{idempotency.ErrSkip, idempotency.Permanent(fixture.ErrDeclined)} {
					id := function + ", " + name + ", " + final.Error()
					retried := isRetried(t, db, id, func(ctx context.Context) error {
						if program.fail(ctx, db) == nil {
							t.Errorf("%s: got no error, want one", id)
						}
						return final
					})
					if retried != program.wantRetried {
						t.Errorf("%s: retried is %t, want %t", id, retried, program.wantRetried)
					}
				}
			}
		}
	})
}

func TestSkipAfterAServersTimeoutOutsideTheTransactionIsRetried(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: testdb.Of(t).InboxDSN(t)})
		for function, isRetried := range outsideFunctions {
			retried := isRetried(t, db, function, func(ctx context.Context) error {
				_ = db.WithContext(idempotency.WithoutScope(ctx)).Exec("SET LOCAL statement_timeout = 1; SELECT pg_sleep(10)")
				return idempotency.ErrSkip
			})
			if !retried {
				t.Errorf("%s: the event was acknowledged, want a retry", function)
			}
		}
	}, testdb.PostgreSQL)
}

func TestRejectionAfterATimeoutIsNotStored(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		respondAfterTimeout := func(status int) func(*gorm.DB) error {
			return func(tx *gorm.DB) error {
				fixture.AssertError(t, afterDeadline(tx.Statement.Context, db, findOrder), context.DeadlineExceeded)
				return idempotency.Respond(tx, status, nil)
			}
		}
		fixture.RequireError(t, fixture.ViaDo(db, "rejection", respondAfterTimeout(http.StatusNotFound)), context.DeadlineExceeded)
		fixture.AssertNoKey(t, db, "s", "rejection")
		fixture.RequireNoError(t, fixture.ViaDo(db, "success", respondAfterTimeout(http.StatusOK)))

		once := webhook.IdempotencyKey(db, func(*http.Request) string { return "client" })
		err := fixture.PostEvent(t.Context(), "e", once(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if afterDeadline(r.Context(), db, findOrder) != nil {
				http.NotFound(w, r)
			}
		})))
		if err == nil || err.Error() != "not acknowledged: status 500" {
			t.Errorf("got %v, want the status 500", err)
		}
		fixture.AssertKeyCount(t, db, "http", 0)
	})
}
