package gormtest

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"

	"github.com/gorm-idempotency/idempotency"
)

// payment, stock and audit are what the handlers of these tests write.
type payment struct {
	ID    uint `gorm:"primaryKey"`
	Event string
}

type stock struct {
	ID   uint `gorm:"primaryKey"`
	Left int
}

type audit struct {
	ID   uint `gorm:"primaryKey"`
	Text string
}

func furnish(t testing.TB, db *gorm.DB) *gorm.DB {
	t.Helper()
	if err := errors.Join(db.AutoMigrate(&payment{}, &stock{}, &audit{}), db.Create(&stock{ID: 1, Left: 1000}).Error); err != nil {
		t.Fatal(err)
	}
	return db
}

func openShop(t testing.TB) *gorm.DB {
	t.Helper()
	return furnish(t, Open(t))
}

func eventID(event int) string { return fmt.Sprintf("evt_%d", event) }

// pay is a handler as it should be.
func pay(event int) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		return errors.Join(book(event)(tx), sell(tx), idempotency.Respond(tx, 201, map[string]string{"payment": eventID(event)}))
	}
}

func book(event int) func(*gorm.DB) error {
	return func(tx *gorm.DB) error { return tx.Create(&payment{Event: eventID(event)}).Error }
}

func sell(tx *gorm.DB) error {
	return tx.Model(&stock{}).Where("id = 1").Update("left", gorm.Expr(`"left" - 1`)).Error
}

func writeAudit(db *gorm.DB, text string) error { return db.Create(&audit{Text: text}).Error }

func deliver(_ context.Context, db *gorm.DB, event int) (any, error) {
	return idempotency.Do(db, "shop", eventID(event), nil, pay(event))
}

// before makes a Deliver that does something before the handler does its work. db is the outer handle.
func before(do func(ctx context.Context, db, tx *gorm.DB, event int) error) Deliver {
	return func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		return idempotency.Do(db, "shop", eventID(event), nil, func(tx *gorm.DB) error {
			if err := do(ctx, db, tx, event); err != nil {
				return err
			}
			return pay(event)(tx)
		})
	}
}

// correct are ways to write a handler that keeps the promise.
var correct = map[string]Deliver{
	"batch": func(_ context.Context, db *gorm.DB, event int) (any, error) {
		events := []idempotency.Event{{ID: eventID(event)}, {ID: eventID(event) + " too"}, {ID: eventID(event)}}
		_, err := idempotency.DoBatch(db, "shop", events, func(tx *gorm.DB, fresh []idempotency.Event) error {
			payments := make([]payment, len(fresh))
			for i := range fresh {
				payments[i].Event = fresh[i].ID
			}
			return tx.Create(&payments).Error
		})
		return "done", err
	},
	"Do": deliver,
	"DoValue": func(_ context.Context, db *gorm.DB, event int) (any, error) {
		value, _, err := idempotency.DoValue(db, "shop", eventID(event), nil, func(tx *gorm.DB) (string, error) {
			return rand.Text(), book(event)(tx)
		})
		return value, err
	},
	"an answer of its own": func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		_, err := deliver(ctx, db, event)
		return "thanks", err
	},
	"repositories that begin transactions, forget the context, and log failures": before(func(ctx context.Context, db, tx *gorm.DB, _ int) error {
		_ = db.WithContext(tx.Statement.Context).Create(&stock{ID: 1}).Error // there is one
		return errors.Join(db.WithContext(tx.Statement.Context).Transaction(sell), db.WithContext(ctx).Transaction(sell))
	}),
	"a batch that joins a transaction": func(_ context.Context, db *gorm.DB, event int) (any, error) {
		return nil, db.Transaction(func(tx *gorm.DB) error {
			_, first := idempotency.Do(tx, "shop", eventID(event), nil, pay(event))
			_, second := idempotency.Do(tx, "shop", eventID(event)+"/2", nil, pay(event))
			return errors.Join(first, second)
		})
	},
	"what is harmless to repeat, before the call": func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		if err := db.Exec(`UPDATE stocks SET "left" = "left"`).Error; err != nil {
			return nil, err
		}
		return deliver(ctx, db, event)
	},
	"work after the commit": before(func(_ context.Context, db, tx *gorm.DB, _ int) error {
		return idempotency.AfterCommit(tx, func(ctx context.Context) { db.WithContext(ctx).Find(&[]payment{}) })
	}),
	"a row that the first event writes for all": before(func(_ context.Context, _, tx *gorm.DB, _ int) error {
		return tx.Clauses(clause.OnConflict{DoNothing: true}).Create(&audit{ID: 1, Text: "the customer"}).Error
	}),
	"another role": before(func(_ context.Context, _, tx *gorm.DB, _ int) error {
		return errors.Join(tx.Exec("GRANT ALL ON ALL TABLES IN SCHEMA public TO pg_monitor").Error,
			tx.Exec("GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO pg_monitor").Error, tx.Exec("SET LOCAL ROLE pg_monitor").Error)
	}),
	"an http.Handler that tells replays": Serve(func(db *gorm.DB) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			result, err := idempotency.Do(db.WithContext(r.Context()), "shop", r.Header.Get("Event-Id"), nil, sell)
			if err != nil {
				http.Error(w, "try again", http.StatusServiceUnavailable)
				return
			}
			w.Header().Set("Idempotent-Replayed", fmt.Sprint(result.Replayed))
			w.Header().Set("Idempotency-Replayed", fmt.Sprint(result.Replayed))
			w.WriteHeader(result.Status)
		})
	}, func(event int) *http.Request {
		r, _ := http.NewRequest(http.MethodPost, "/hooks", http.NoBody)
		r.Header.Set("Event-Id", eventID(event))
		return r
	}),
}

// patience is for busy machines.
const patience = 2 * time.Minute

func TestToolsPassCorrectHandlers(t *testing.T) {
	t.Parallel()
	for name, deliver := range correct {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			Hammer(t, openShop(t), deliver, WithTimeout(patience))
			CrashPoints(t, openShop(t), deliver, WithTimeout(patience))
			recorded := Record(t, openShop(t))
			for range 2 {
				if _, err := deliver(t.Context(), recorded.DB(), 0); err != nil {
					t.Error(err)
				}
			}
		})
	}
}

// A handler may be meant to change nothing: it answers, or says so by an option.
func TestHandlersThatChangeNoRow(t *testing.T) {
	t.Parallel()
	for _, tool := range tools {
		tool(t, openShop(t), func(_ context.Context, db *gorm.DB, event int) (any, error) {
			return idempotency.Do(db, "shop", eventID(event), nil, func(tx *gorm.DB) error { return idempotency.Respond(tx, 200, "pong") })
		}, WithTimeout(patience))
		tool(t, openShop(t), func(_ context.Context, db *gorm.DB, event int) (any, error) {
			return idempotency.Do(db, "shop", eventID(event), nil, nothing)
		}, WithTimeout(patience), WithoutRows())
	}
}

// wrong are ways to break the promise, with what each tool says about them: "" if it cannot see them.
var wrong = []struct {
	name          string
	deliver       func(t *testing.T) Deliver
	hammer, crash string // regular expressions
}{
	{
		"a write on a bare *sql.DB", given(before(func(ctx context.Context, db, _ *gorm.DB, _ int) error {
			pool, _ := db.DB()
			_, err := pool.ExecContext(ctx, "INSERT INTO audits (text) VALUES ('paid')")
			return err
		})),
		"", `changed 2 rows of audits outside .* without a crash 1: the rollback did not undo it.*INSERT INTO audits .*handlers_test.go`,
	},
	{
		"a write by a goroutine that is not waited for", given(before(func(ctx context.Context, db, _ *gorm.DB, event int) error {
			go func() {
				_ = writeAudit(db.WithContext(idempotency.WithoutScope(context.WithoutCancel(ctx))), eventID(event))
			}()
			return nil
		})),
		"", "rows of audits outside",
	},
	{
		"a counter before the call", given(func(ctx context.Context, db *gorm.DB, event int) (any, error) {
			if err := sell(db); err != nil {
				return nil, err
			}
			return deliver(ctx, db, event)
		}),
		`event 0, delivered again, changed the database again: .*stocks, by UPDATE "stocks" .*handlers_test.go`, `event 0, .*stocks, by UPDATE`,
	},
	{
		"an answer of the clock", given(func(ctx context.Context, db *gorm.DB, event int) (any, error) {
			_, err := deliver(ctx, db, event)
			return time.Now().UnixNano(), err
		}),
		"event 0 was answered differently", "event 0 was answered differently",
	},
	{
		"a success for a duplicate that is in flight", given(func(_ context.Context, db *gorm.DB, event int) (any, error) {
			result, err := idempotency.Do(db, "shop", eventID(event), nil, pay(event), idempotency.WithWait(0))
			if errors.Is(err, idempotency.ErrInFlight) {
				return "thanks", nil
			}
			return result, err
		}),
		"event [0-9]+ was answered differently", "",
	},
	{
		"an id of each attempt's own", given(func(_ context.Context, db *gorm.DB, event int) (any, error) {
			_, err := idempotency.Do(db, "shop", rand.Text(), nil, pay(event))
			return nil, err
		}),
		"event 0, delivered again, changed the database again: .*take source and id from", "event 0, delivered again, changed the database again",
	},
	{
		"an error that is swallowed", given(func(ctx context.Context, db *gorm.DB, event int) (any, error) {
			_, _ = deliver(ctx, db, event)
			return "thanks", nil
		}),
		"", "event 2 was answered as a success, and nothing of it is committed, since the connection broke before BEGIN",
	},
	{
		"a duplicate that is recognised in memory", func(*testing.T) Deliver {
			var ran sync.Map
			return func(_ context.Context, db *gorm.DB, event int) (any, error) {
				return idempotency.Do(db, "shop", eventID(event), nil, func(tx *gorm.DB) error {
					if _, again := ran.LoadOrStore(event, true); again {
						return nil
					}
					return pay(event)(tx)
				})
			}
		},
		"", "changed 0 rows of payments, and an event without a crash 1: a handler must not remember",
	},
	{
		"a write that only some deliveries make, by a look at the table", given(func(ctx context.Context, db *gorm.DB, event int) (any, error) {
			if db.Find(&[]audit{}, "text = ?", eventID(event)).RowsAffected == 0 {
				if err := writeAudit(db, eventID(event)); err != nil {
					return nil, err
				}
			}
			return deliver(ctx, db, event)
		}),
		`a storm of 20 events changed \d+ rows of audits outside .*INSERT INTO "audits"`, "",
	},
	{
		"the claim in one transaction, and the effect in the next", given(func(_ context.Context, db *gorm.DB, event int) (any, error) {
			result, err := idempotency.Do(db, "shop", eventID(event), nil, nothing)
			if err != nil || result.Replayed {
				return result, err
			}
			return result, db.Transaction(book(event))
		}),
		"", "changed 0 rows of payments outside .* without a crash 1: what follows the commit is lost in a crash",
	},
	{
		"one id for all events", given(func(_ context.Context, db *gorm.DB, event int) (any, error) {
			return idempotency.Do(db, "shop", "evt", nil, pay(0))
		}),
		"20 events claimed 1 keys", "event 1 was answered, and claimed no key",
	},
	{
		"no call at all", given(func(_ context.Context, db *gorm.DB, event int) (any, error) { return nil, db.Transaction(book(event)) }),
		"event 0 was answered, and claimed no key", "event 0 was answered, and claimed no key",
	},
	{
		"a goroutine that outlives the handler", func(t *testing.T) Deliver {
			return before(func(context.Context, *gorm.DB, *gorm.DB, int) error {
				go func() { <-t.Context().Done() }()
				return nil
			})
		},
		"a goroutine of the delivery is still running, at .*handlers_test.go", "a goroutine of the delivery is still running",
	},
	{
		"a handler that hangs", given(before(func(_ context.Context, _, tx *gorm.DB, event int) error {
			return errors.Join(book(event)(tx), tx.WithContext(context.Background()).Exec("SELECT pg_sleep(1000)").Error)
		})),
		"it had not returned after 3s, and was at .*handlers_test.go", "it had not returned after 3s",
	},
	{
		"a handler that panics in the storm", given(before(func(_ context.Context, _, _ *gorm.DB, event int) error {
			if event > 0 {
				panic("no stock")
			}
			return nil
		})),
		"it panicked at .*handlers_test.go:[0-9]+: no stock", "it panicked at",
	},
	{
		"a handler that calls FailNow", given(before(func(context.Context, *gorm.DB, *gorm.DB, int) error {
			(&fakeTest{}).Fatalf("it went wrong")
			return nil
		})),
		"it left its goroutine", "it left its goroutine",
	},
	{
		"an event that the handler does not know", given(func(_ context.Context, db *gorm.DB, event int) (any, error) {
			return idempotency.Do(db, "shop", eventID(event), nil, nothing)
		}),
		"no event has changed a row", "no event has changed a row",
	},
	{
		"an API that answers 404 to everything", given(func(_ context.Context, db *gorm.DB, event int) (any, error) {
			return idempotency.Do(db, "shop", eventID(event), nil, func(tx *gorm.DB) error { return idempotency.Respond(tx, 404, "not found") })
		}),
		"no event has changed a row: .*not found", "no event has changed a row",
	},
	{
		"a refusal for ever", given(func(context.Context, *gorm.DB, int) (any, error) { return nil, errTry }),
		"event 0, delivered for the first time, failed: try again", "event 0, delivered for the first time, failed: try again",
	},
}

func given(deliver Deliver) func(*testing.T) Deliver {
	return func(*testing.T) Deliver { return deliver }
}

func TestToolsFindWrongHandlers(t *testing.T) {
	t.Parallel()
	for _, fault := range wrong {
		for tool, want := range map[string]string{"Hammer": fault.hammer, "CrashPoints": fault.crash} {
			t.Run(fault.name+"/"+tool, func(t *testing.T) {
				t.Parallel()
				db, timeout := openShop(t), patience
				if fault.name == "a handler that hangs" {
					timeout = 3 * time.Second // which is longer than it takes to reach what hangs
				}
				requireFailure(t, want, func(test *fakeTest) { tools[tool](test, db, fault.deliver(t), WithTimeout(timeout)) })
				requireNothingLeft(t, db)
			})
		}
	}
}

var tools = map[string]func(t testing.TB, db *gorm.DB, deliver Deliver, opts ...Option){
	"Hammer":      func(t testing.TB, db *gorm.DB, deliver Deliver, opts ...Option) { Hammer(t, db, deliver, opts...) },
	"CrashPoints": CrashPoints,
}

// requireNothingLeft fails unless schema and triggers are gone, and every session of the code under test.
func requireNothingLeft(t *testing.T, db *gorm.DB) {
	t.Helper()
	const query = `SELECT (SELECT count(*) FROM pg_namespace WHERE nspname = 'gormtest') + (SELECT count(*) FROM pg_trigger WHERE tgname = 'gormtest') +
		(SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND state <> 'idle' AND pid <> pg_backend_pid())`
	for left, deadline := 1, time.Now().Add(20*time.Second); left > 0; {
		if err := db.Raw(query).Scan(&left).Error; err != nil || time.Now().After(deadline) {
			t.Fatalf("%d things are left behind, %v", left, err)
		}
	}
}

// What is refused as long as the storm goes on is delivered once more, as its sender would.
func TestStormDeliversAgainWhatWasRefused(t *testing.T) {
	t.Parallel()
	var deliveries atomic.Int64
	Hammer(t, openShop(t), func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		if event == 1 && deliveries.Add(1) <= 10 {
			return nil, errTry
		}
		return deliver(ctx, db, event)
	}, WithTimeout(patience))
}

// Of the crashes at COMMIT, one comes before the server sees it, and one after.
func TestCrashesAtCommit(t *testing.T) {
	t.Parallel()
	next := make(map[int][]bool) // whether the deliveries after an unknown outcome were replays
	CrashPoints(t, openShop(t), func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		result, err := idempotency.Do(db, "shop", eventID(event), nil, pay(event))
		if errors.Is(err, idempotency.ErrOutcomeUnknown) {
			next[event] = []bool{}
		} else if _, unknown := next[event]; unknown && err == nil {
			next[event] = append(next[event], result.Replayed)
		}
		return result, err
	})
	if got, want := fmt.Sprint(slices.Collect(maps.Values(next))), "[[false true] [true true]]"; got != want && got != "[[true true] [false true]]" {
		t.Errorf("got %s, want %s", got, want)
	}
}

// What is exempt may happen again at each delivery, and nothing else.
func TestExemptNames(t *testing.T) {
	t.Parallel()
	var requests atomic.Int64
	restless := func(ctx context.Context, db *gorm.DB, event int) (any, error) {
		_, err := deliver(ctx, db, event)
		header := map[string][]string{"X-Request-Id": {fmt.Sprint(requests.Add(1))}}
		return &idempotency.Result{Header: header}, errors.Join(err, writeAudit(db, "answered"))
	}
	for _, use := range tools {
		use(t, openShop(t), restless, WithExempt("public.audits", "x-request-id"))
		requireFailure(t, "audits, by INSERT", func(test *fakeTest) { use(test, openShop(t), restless, WithExempt("stocks", "X-Request-Id")) })
		requireFailure(t, "answered differently.*X-Request-Id", func(test *fakeTest) { use(test, openShop(t), restless, WithExempt("audits")) })
	}
}

// Without the handle, no tool sees anything.
func TestCodeThatPassesTheHandleBy(t *testing.T) {
	t.Parallel()
	for _, use := range tools {
		db := openShop(t)
		requireFailure(t, "event 0 went past the handle", func(test *fakeTest) {
			use(test, db, func(ctx context.Context, _ *gorm.DB, event int) (any, error) { return deliver(ctx, db, event) })
		})
	}
}

var errTry = errors.New("try again")

func nothing(*gorm.DB) error { return nil }

// requireFailure runs an assertion that must fail, once, with a text that matches; or not at all, if that is "".
func requireFailure(t *testing.T, want string, assertion func(*fakeTest)) {
	t.Helper()
	test := &fakeTest{}
	test.run(func() { assertion(test) })
	got := strings.Join(test.errors, "\n")
	if (got == "") != (want == "") || !regexp.MustCompile("(?s)"+want).MatchString(got) {
		t.Errorf("the failure is %q, want %q", got, want)
	}
	if len(test.errors) > 1 {
		t.Errorf("%d failures", len(test.errors))
	}
}
