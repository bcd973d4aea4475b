package routersuite

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"testing/iotest"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// These tests check the rule for a client error after a write. The order stands for a count of wrong PINs.

// The manual's advice on counting wrong PINs relies on these outcomes.
func testRejectedGuess(f *fixture) {
	everything := func(int, http.Header, []byte) bool { return true }
	respond := func(c Context) error { return c.JSON(http.StatusUnauthorized, "wrong PIN") }
	returnError := func(Context) error { return errFailed }
	abortWith := func(status int) func(Context) error { return func(c Context) error { return c.Abort(status) } }
	abort := abortWith(http.StatusForbidden)
	respondAndFail := func(c Context) error { return errors.Join(respond(c), errRejected) }
	for guardName, guard := range guards {
		for name, test := range map[string]struct {
			rule        webhook.CommitRule
			reject      func(Context) error
			wantStatus  int
			wantCounted int64
		}{
			"default rule":                       {reject: respond, wantStatus: http.StatusInternalServerError},
			"router's denial":                    {reject: abort, wantStatus: http.StatusInternalServerError},
			"response and an error":              {reject: respondAndFail, wantStatus: http.StatusInternalServerError},
			"rule and router's denial":           {rule: everything, reject: abort, wantStatus: http.StatusInternalServerError},
			"rule that rejects":                  {rule: onlySuccess, reject: respond, wantStatus: http.StatusUnauthorized},
			"rule that rejects, router's denial": {rule: onlySuccess, reject: abort, wantStatus: http.StatusForbidden},
			"rule and a response":                {rule: everything, reject: respond, wantStatus: http.StatusUnauthorized, wantCounted: 1},
			"rule and router error":              {rule: everything, reject: returnError, wantStatus: http.StatusInternalServerError},
			"router's 400":                       {reject: abortWith(http.StatusBadRequest), wantStatus: http.StatusInternalServerError},
			"router's 404":                       {reject: abortWith(http.StatusNotFound), wantStatus: http.StatusInternalServerError},
			"router's 408":                       {reject: abortWith(http.StatusRequestTimeout), wantStatus: http.StatusRequestTimeout},
			"router's 503":                       {reject: abortWith(http.StatusServiceUnavailable), wantStatus: http.StatusServiceUnavailable},
			"rule that rejects, router's 400":    {rule: onlySuccess, reject: abortWith(http.StatusBadRequest), wantStatus: http.StatusBadRequest},
		} {
			f.run(guardName+" "+name, func(f *fixture) {
				f.start(f.failOnce(test.reject), guard.with(test.rule))
				f.expectStatus(f.send(request{}), test.wantStatus)
				f.expectCounts(1, test.wantCounted)
			})
		}
		f.run(guardName+" no write", func(f *fixture) {
			f.start(abort, guard)
			f.expectStatus(f.send(request{}), http.StatusForbidden)
		})
	}
}

// Defense is how an adapter keeps an error handler from responding with a client error after a write.
type Defense int

const (
	// ChecksStatus passes the handler's error on, and replaces the status that the error handler chooses.
	ChecksStatus Defense = iota

	// HidesError passes on only the error's text.
	HidesError
)

// isHidden reports whether err has taken the place of a handler's error.
func isHidden(err error) bool {
	return strings.Contains(fmt.Sprint(err), "(a write was rolled back: see docs/http-middleware.md#denials-after-a-write)")
}

// pinError is an application's own error. Its method Error panics for a nil pointer.
type pinError struct{ text string }

func (e *pinError) Error() string { return e.text }

var errWrongPIN error = &pinError{text: "wrong PIN"}

// recognizers are the ways in which an error handler recognizes errWrongPIN.
//
//nolint:errorlint // Applications do not always unwrap errors.
var recognizers = map[string]func(error) bool{
	"errors.Is":  func(err error) bool { return errors.Is(err, errWrongPIN) },
	"errors.As":  func(err error) bool { return errors.As(err, new(*pinError)) },
	"equality":   func(err error) bool { return err == errWrongPIN },
	"equal text": func(err error) bool { return err.Error() == errWrongPIN.Error() },
	"type": func(err error) bool {
		_, isPIN := err.(*pinError)
		return isPIN
	},
}

// respondWith returns an error handler that responds with status to the errors that it recognizes, and otherwise with 500.
func respondWith(status int, recognizes func(error) bool) func(error) (int, string) {
	return func(err error) (int, string) {
		if recognizes(err) {
			return status, "recognized"
		}
		return http.StatusInternalServerError, "try again"
	}
}

func matching(target error) func(error) bool {
	return func(err error) bool { return errors.Is(err, target) }
}

func returning(err error) func(Context) error {
	return func(Context) error { return err }
}

// RunErrorHandler tests the statuses that an error handler chooses for the application's own errors.
func RunErrorHandler(t *testing.T, router Router, defense Defense) {
	t.Helper()
	testdb.Each(t, func(t *testing.T) { //nolint:thelper // It is the body of a test.
		f := &fixture{t: t, db: Open(t, idempotency.Config{}, &order{}), router: router}
		for name, guard := range guards {
			f.run(name, func(f *fixture) {
				testMappedDenial(f, guard, defense)
				testMappedServerError(f, guard, defense)
				testMappedErrorStands(f, guard)
				testDenialThatDiscardsNothing(f, guard)
				testNilPointerError(f, guard)
			})
		}
		testNestedDenial(f)
	})
}

func testMappedDenial(f *fixture, guard Guard, defense Defense) {
	for ruleName, rule := range map[string]webhook.CommitRule{
		"default rule":       nil,
		"rule that lists it": func(status int, _ http.Header, _ []byte) bool { return status < 400 || status == 401 },
	} {
		for name, recognizes := range recognizers {
			f.run(ruleName+" and "+name, func(f *fixture) {
				lines := &lineCounter{Interface: logger.Discard, topic: "after a write to orders"}
				f.db = f.db.Session(&gorm.Session{Logger: lines})
				f.describe = respondWith(http.StatusUnauthorized, recognizes)
				f.start(f.failOnce(returning(errWrongPIN)), guard.with(rule))
				got := f.send(request{})
				f.expectStatus(got, http.StatusInternalServerError)
				f.expectCause(got, errWrongPIN, defense)
				if count := lines.count.Load(); defense == ChecksStatus && count != 1 {
					f.t.Errorf("the write was logged %d times, want once", count)
				}
				f.sendTwice(request{}, http.StatusCreated)
				f.expectCounts(2, 1)
			})
		}
	}
	f.run("error of a stream", func(f *fixture) {
		f.describe = respondWith(http.StatusUnauthorized, matching(errWrongPIN))
		f.start(f.failOnce(func(c Context) error { return c.Stream(iotest.ErrReader(errWrongPIN)) }), guard)
		f.expectStatus(f.send(request{}), http.StatusInternalServerError)
	})
}

// expectCause checks that the outer middleware can log the handler's error.
func (f *fixture) expectCause(got response, cause error, defense Defense) {
	f.t.Helper()
	err := got.logged.Err
	if defense == ChecksStatus && !errors.Is(err, cause) {
		f.t.Errorf("the outer middleware got %v, want the handler's error", err)
	}
	if defense == HidesError && (!isHidden(err) || !strings.HasPrefix(err.Error(), cause.Error())) {
		f.t.Errorf("the outer middleware got %v, want the text %q and an explanation", err, cause)
	}
}

func testMappedServerError(f *fixture, guard Guard, defense Defense) {
	f.run("server error", func(f *fixture) {
		lines := &lineCounter{Interface: logger.Discard, topic: "client error"}
		f.db = f.db.Session(&gorm.Session{Logger: lines})
		f.describe = respondWith(http.StatusBadGateway, matching(errFailed))
		f.start(f.failOnce(returning(errFailed)), guard)
		got := f.send(request{})
		f.expectStatus(got, map[Defense]int{ChecksStatus: http.StatusBadGateway, HidesError: http.StatusInternalServerError}[defense])
		f.expectCause(got, errFailed, defense)
		if lines.count.Load() != 0 {
			f.t.Error("the log reports a client error")
		}
	})
}

// The application has chosen these rollbacks, or the error asks for a retry.
func testMappedErrorStands(f *fixture, guard Guard) {
	for name, test := range map[string]struct {
		rule   webhook.CommitRule
		err    error
		status int
	}{
		"rule that rejects": {rule: onlySuccess, err: errWrongPIN, status: http.StatusUnauthorized},
		"Permanent":         {err: idempotency.Permanent(errRejected), status: http.StatusGone},
		"ErrSkip":           {err: idempotency.ErrSkip, status: http.StatusOK},
		"ErrInFlight":       {err: idempotency.ErrInFlight, status: http.StatusConflict},
		"deadline":          {err: fmt.Errorf("charge: %w", context.DeadlineExceeded), status: http.StatusGatewayTimeout},
		"cancellation":      {err: context.Canceled, status: http.StatusRequestTimeout},
		"lost connection":   {err: driver.ErrBadConn, status: http.StatusServiceUnavailable},
	} {
		f.run(name, func(f *fixture) {
			f.describe = respondWith(test.status, matching(test.err))
			f.start(f.failOnce(returning(test.err)), guard.with(test.rule))
			f.expectStatus(f.send(request{}), test.status)
			f.expectCounts(1, 0)
		})
	}
}

func testDenialThatDiscardsNothing(f *fixture, guard Guard) {
	for name, recognizes := range recognizers {
		f.run("no write and "+name, func(f *fixture) {
			f.describe = respondWith(http.StatusUnauthorized, recognizes)
			f.start(returning(errWrongPIN), guard)
			f.expectStatus(f.send(request{}), http.StatusUnauthorized)
		})
	}
	f.run("write that was rolled back", func(f *fixture) {
		f.start(func(c Context) error {
			return f.db.WithContext(c.RequestContext()).Transaction(func(tx *gorm.DB) error {
				return errors.Join(tx.Create(&order{Test: f.t.Name()}).Error, errRejected)
			})
		}, guard)
		f.expectStatus(f.send(request{}), http.StatusGone)
		f.expectCounts(1, 0)
	})
}

func testNilPointerError(f *fixture, guard Guard) {
	f.run("nil pointer", func(f *fixture) {
		f.describe = respondWith(http.StatusUnauthorized, recognizers["type"])
		f.start(f.failOnce(returning((*pinError)(nil))), guard)
		f.expectStatus(f.send(request{}), http.StatusInternalServerError)
		f.expectCounts(1, 0)
	})
}

// If the guards have different keys, the inner one has rolled the write back before the outer one sees the error.
func testNestedDenial(f *fixture) {
	for name, nested := range map[string][]Guard{
		"same key":                 {byKey, byKey},
		"same event":               {byEvent, byEvent},
		"key then event":           {byKey, byEvent},
		"event then key":           {byEvent, byKey},
		"rule for the outer guard": {byKey.with(onlySuccess), byEvent},
	} {
		f.run(name, func(f *fixture) {
			f.start(f.failOnce(returning(errRejected)), nested...)
			f.expectStatus(f.send(request{}), http.StatusInternalServerError)
			f.expectCounts(1, 0)
		})
		f.run(name+" without a write", func(f *fixture) {
			f.start(returning(errRejected), nested...)
			f.expectStatus(f.send(request{}), http.StatusGone)
		})
	}
}
