package decisions

import (
	"context"
	"crypto/rand"
	"database/sql/driver"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"reflect"
	"strings"
	"testing"

	mysqldriver "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"
	"gorm.io/gorm"
	"modernc.org/sqlite"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// shopError has a method Error that panics for a nil pointer.
type shopError struct{ text string }

func (e *shopError) Error() string { return e.text }

// These errors have a text, and one other method that panics for their zero value.
type (
	unwrapError struct{ cause *url.Error }
	isError     struct{ cause *shopError }
	asError     struct{ cause *shopError }
	reasonError struct{ cause *shopError }
	stateError  struct{ *pgconn.PgError }
)

func (unwrapError) Error() string      { return "unwrap" }
func (e unwrapError) Unwrap() error    { return e.cause.Err }
func (isError) Error() string          { return "is" }
func (e isError) Is(target error) bool { return e.cause.text == target.Error() }
func (asError) Error() string          { return "as" }
func (e asError) As(any) bool          { return e.cause.text != "" }
func (reasonError) Error() string      { return "reason" }
func (e reasonError) Reason() string   { return e.cause.text }
func (stateError) Error() string       { return "state" }

// fieldsError panics if it is compared with ==.
type fieldsError []string

func (fieldsError) Error() string { return "invalid fields" }

// awkwardErrors returns errors that panic unless they are handled with care, each by itself and in several wrappers.
func awkwardErrors() map[string]error {
	errs := make(map[string]error)
	for _, err := range []error{
		(*shopError)(nil), (*pgconn.PgError)(nil), (*pgconn.ConnectError)(nil), (*mysqldriver.MySQLError)(nil), (*sqlite.Error)(nil),
		(*net.OpError)(nil), (*url.Error)(nil), (*http.MaxBytesError)(nil),
		(*idempotency.InvalidKeyError)(nil), (*idempotency.ConfigError)(nil), (*idempotency.RefusedError)(nil),
		(*idempotency.DigestMismatchError)(nil),
		unwrapError{}, isError{}, asError{}, reasonError{}, stateError{},
		fieldsError{"name"}, struct{ error }{fieldsError{"name"}},
	} {
		name := fmt.Sprintf("%T", err)
		errs[name] = err
		errs["wrapped "+name] = fmt.Errorf("save: %w", err)
		errs["joined "+name] = errors.Join(idempotency.ErrSkip, err)
	}
	return errs
}

// eachAwkwardError reports a panic as a failure of the test.
func eachAwkwardError(t *testing.T, test func(t *testing.T, awkward error)) {
	t.Helper()
	for name, awkward := range awkwardErrors() {
		t.Run(name, func(t *testing.T) {
			defer func() {
				if panicked := recover(); panicked != nil {
					t.Errorf("panic: %v", panicked)
				}
			}()
			test(t, awkward)
		})
	}
}

func TestNoErrorMakesADecisionPanic(t *testing.T) {
	t.Parallel()
	eachAwkwardError(t, func(t *testing.T, awkward error) {
		fixture.AssertDecision(t, awkward, idempotency.Retry)
		if idempotency.Transient(awkward) || idempotency.TransientError(t.Context(), awkward) != nil {
			t.Error("want an error that is not transient")
		}
		fixture.AssertDecision(t, idempotency.Permanent(awkward), idempotency.DeadLetter)
		response := httptest.NewRecorder()
		webhook.Error(response, httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/", nil), awkward)
		if response.Code != http.StatusInternalServerError {
			t.Errorf("got the status %d, want 500", response.Code)
		}
	})
}

func TestNoErrorOfAHandlerMakesAnEntryPointPanic(t *testing.T) {
	t.Parallel()
	fixture.EachOf(t, []string{"Do", "joined", "nested", "DoBatch", "Handler"}, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		eachAwkwardError(t, func(t *testing.T, awkward error) {
			id := rand.Text()
			err := enter(db, id, func(tx *gorm.DB) error {
				fixture.AssertNoError(t, fixture.InsertOrder(tx, id))
				return awkward
			})
			fixture.AssertDecision(t, err, idempotency.Retry)
			fixture.AssertOrderCount(t, db, id, 0)
		})
	})
}

func TestCallsReturnAnAwkwardErrorUnchanged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		eachAwkwardError(t, func(t *testing.T, awkward error) {
			_, doErr := idempotency.Do(db, "s", "e", nil, func(*gorm.DB) error { return awkward })
			_, _, valueErr := idempotency.DoValue(db, "s", "e", nil, func(*gorm.DB) (int, error) { return 0, awkward })
			before := idempotency.WithBefore(func(context.Context, string) error { return awkward })
			_, beforeErr := idempotency.Do(db, "s", "e", nil, fixture.NoopHandler, before)
			results, _ := idempotency.DoBatch(db, "s", fixture.EventsOf("a", "b"), func(*gorm.DB, []idempotency.Event) error { return awkward })
			for call, err := range map[string]error{"Do": doErr, "DoValue": valueErr, "WithBefore": beforeErr, "DoBatch": results[0].Err} {
				losesItsSkip := strings.Contains(t.Name(), "joined")
				if err == nil || (!losesItsSkip && !reflect.DeepEqual(err, awkward)) { //nolint:govet // Some of them are not comparable.
					t.Errorf("%s: got a %T, want the %T", call, err, awkward)
				}
			}
		})
	})
}

func TestNoErrorOfACallbackMakesAnEndpointPanic(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		handle := func(*gorm.DB, webhook.Event) error { return nil }
		eachAwkwardError(t, func(t *testing.T, awkward error) {
			unverified := fixture.TrustedSender
			unverified.Verify = func(http.Header, []byte) error { return awkward }
			unidentified := fixture.TrustedSender
			unidentified.ID = func(http.Header, []byte) (string, error) { return "", awkward }
			before := idempotency.WithBefore(func(context.Context, string) error { return awkward })
			respond := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				fixture.AssertNoError(t, fixture.InsertOrder(db.WithContext(r.Context()), "failed"))
				webhook.Error(w, r, awkward)
			})
			for name, endpoint := range map[string]http.Handler{
				"Verify":         webhook.Handler(db, unverified, handle),
				"ID":             webhook.Handler(db, unidentified, handle),
				"WithBefore":     webhook.Handler(db, fixture.TrustedSender, handle, before),
				"Accept":         webhook.Accept(db, fixture.TrustedSender, func(context.Context, webhook.Event) error { return awkward }),
				"EventID":        webhook.EventID(db, fixture.TrustedSender)(respond),
				"IdempotencyKey": webhook.IdempotencyKey(db, fixture.AnyClient)(respond),
			} {
				if err := fixture.PostEvent(t.Context(), rand.Text(), endpoint); err == nil {
					t.Errorf("%s: the event was acknowledged", name)
				}
			}
			fixture.AssertOrderCount(t, db, "failed", 0)
		})
	})
}

// failingField fails as a value, as a destination, and in a hook.
type failingField struct{ err error }

func (f failingField) Value() (driver.Value, error) { return nil, f.err }
func (f failingField) Scan(any) error               { return f.err }

type failingOrder struct {
	Event string
	err   error
}

func (o *failingOrder) BeforeCreate(*gorm.DB) error { return o.err }

func TestNoErrorOfAModelMakesACallPanic(t *testing.T) {
	t.Parallel()
	statements := map[string]func(db *gorm.DB, err error) error{
		"Valuer": func(db *gorm.DB, err error) error {
			return db.Exec("DELETE FROM orders WHERE event = ?", failingField{err}).Error
		},
		"Scanner": func(db *gorm.DB, err error) error { return db.Raw("SELECT 1").Row().Scan(failingField{err}) },
		"hook":    func(db *gorm.DB, err error) error { return db.Table("orders").Create(&failingOrder{err: err}).Error },
	}
	fixture.EachOf(t, []string{"joined", "DoBatch"}, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, send := range statements {
			for _, awkward := range []error{(*shopError)(nil), fieldsError{"name"}, struct{ error }{fieldsError{"name"}}} {
				t.Run(fmt.Sprintf("%s/%T", name, awkward), func(t *testing.T) {
					for _, handler := range []func(*gorm.DB) error{
						func(tx *gorm.DB) error { return send(tx, awkward) },
						func(tx *gorm.DB) error { return send(fixture.GlobalHandle(db, tx), awkward) },
					} {
						fixture.AssertDecision(t, enter(db, rand.Text(), handler), idempotency.Retry)
					}
				})
			}
		}
	})
}

func TestInboxReportsAnAwkwardErrorWithoutAPanic(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: testdb.Of(t).InboxDSN(t)})
		errs := awkwardErrors()
		in, err := inbox.New(db, inbox.Config{MaxAttempts: 1})
		fixture.RequireNoError(t, err)
		in.Handle("handler", func(_ *gorm.DB, message inbox.Message) error { return errs[message.ID] })
		in.HandleExternal("call", func(_ context.Context, _ string, message inbox.Message) (func(*gorm.DB) error, error) {
			return nil, errs[message.ID]
		})
		in.HandleExternal("record", func(_ context.Context, _ string, message inbox.Message) (func(*gorm.DB) error, error) {
			return func(*gorm.DB) error { return errs[message.ID] }, nil
		})
		sources := []string{"handler", "call", "record"}
		for _, source := range sources {
			for id := range errs {
				fixture.RequireNoError(t, in.Add(db, inbox.Message{Source: source, ID: id}))
			}
		}
		fixture.RequireNoError(t, in.RunOnce(t.Context()))
		const query = "SELECT count(*) FROM idempotency_keys_inbox WHERE failed_at IS NOT NULL AND last_error NOT LIKE '%handler panicked%'"
		if got, want := fixture.QueryValue[int](t, db, query), len(sources)*len(errs); got != want {
			t.Errorf("got %d dead letters without a panic, want %d", got, want)
		}
	})
}
