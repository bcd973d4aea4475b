//go:build exhaustive

package adoption

import (
	"bytes"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// These tests run the advice on counting wrong PINs, from docs/existing-apps.md and docs/http-middleware.md.

const (
	rightPIN     = "1234"
	maxWrongPINs = 3
	pinHeader    = "X-Pin"
)

var errPINRejected = errors.New("the PIN is wrong, or the account is locked")

// bank pays into wallet 1 if a request has the right PIN. It keeps the count of wrong PINs as the balance of wallet 2.
type bank struct {
	gormDB *gorm.DB

	// comparisons counts the PINs that were tried, whether or not that was committed.
	comparisons atomic.Int64
}

// checkPIN is the application's existing check. Without the plugin, it allows maxWrongPINs guesses.
func (b *bank) checkPIN(pin []byte) error {
	isRight := false
	err := b.gormDB.Transaction(func(tx *gorm.DB) error {
		account, err := lockWallet(tx, 2)
		if err != nil || account.Balance >= maxWrongPINs {
			return err
		}
		b.comparisons.Add(1)
		isRight = string(pin) == rightPIN
		if isRight {
			return nil
		}
		return credit(tx, 2, 1)
	})
	if err == nil && !isRight {
		return errPINRejected
	}
	return err
}

func (b *bank) pay() error { return credit(b.gormDB, 1, 10) }

func (b *bank) checkAndPay(pin []byte) error {
	if err := b.checkPIN(pin); err != nil {
		return err
	}
	return b.pay()
}

func withPINInBody(key, pin string) *http.Request { return newOrder(key, pin) }

func withPINInHeader(key, pin string) *http.Request {
	request := newOrder(key, "tea")
	request.Header.Set(pinHeader, pin)
	return request
}

// pinOf returns the PIN of either kind of request.
func pinOf(r *http.Request, body []byte) []byte {
	if pin := r.Header.Get(pinHeader); pin != "" {
		return []byte(pin)
	}
	return body
}

// pinEndpoint serves a function of the request's body, and responds with 401 if that function rejects the PIN.
func pinEndpoint(serve func(w http.ResponseWriter, r *http.Request, body []byte) error) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		if err == nil {
			err = serve(w, r, body)
		}
		switch {
		case errors.Is(err, errPINRejected):
			w.WriteHeader(http.StatusUnauthorized)
		case err != nil:
			webhook.Error(w, r, err)
		}
	})
}

// call is an endpoint that wraps handler in Idempotent.
func (b *bank) call(handler func(tx *gorm.DB, pin []byte) error) http.Handler {
	return pinEndpoint(func(w http.ResponseWriter, r *http.Request, body []byte) error {
		key := r.Header.Get("Idempotency-Key")
		result, err := idempotency.Wrap(b.gormDB).Idempotent("payments", key, body, func(tx *gorm.DB) error { return handler(tx, pinOf(r, body)) })
		if err != nil {
			return err
		}
		webhook.WriteResult(w, result)
		return nil
	})
}

// middleware is an endpoint that has handler behind webhook.IdempotencyKey.
func (b *bank) middleware(handler func(pin []byte) error, opts ...webhook.Option) http.Handler {
	once := webhook.IdempotencyKey(b.gormDB, func(*http.Request) string { return ann }, opts...)
	return once(pinEndpoint(func(_ http.ResponseWriter, r *http.Request, body []byte) error { return handler(pinOf(r, body)) }))
}

// checkBefore checks the PIN outside next, and restores the body for it.
func (b *bank) checkBefore(next http.Handler) http.Handler {
	return pinEndpoint(func(w http.ResponseWriter, r *http.Request, body []byte) error {
		if err := b.checkPIN(pinOf(r, body)); err != nil {
			return err
		}
		r.Body = io.NopCloser(bytes.NewReader(body))
		next.ServeHTTP(w, r)
		return nil
	})
}

func (b *bank) checkBeforeTheCall() http.Handler {
	return b.checkBefore(b.call(func(*gorm.DB, []byte) error { return b.pay() }))
}

func (b *bank) checkBeforeTheMiddleware() http.Handler {
	return b.checkBefore(b.middleware(func([]byte) error { return b.pay() }))
}

func (b *bank) rejectWithRespond() http.Handler {
	return b.call(func(tx *gorm.DB, pin []byte) error {
		err := b.checkAndPay(pin)
		if errors.Is(err, errPINRejected) {
			return idempotency.Respond(tx, http.StatusUnauthorized, "rejected")
		}
		return err
	})
}

func (b *bank) rejectWithACommitRule() http.Handler {
	rule := func(status int, _ http.Header, _ []byte) bool { return status < 400 || status == 401 }
	return b.middleware(b.checkAndPay, webhook.CommitIf(rule))
}

func (b *bank) rejectWithAnError() http.Handler {
	return b.call(func(_ *gorm.DB, pin []byte) error { return b.checkAndPay(pin) })
}

func (b *bank) rejectWithTheDefaultRule() http.Handler { return b.middleware(b.checkAndPay) }

var (
	endpointsThatStoreARejection = map[string]func(*bank) http.Handler{
		"Respond":     (*bank).rejectWithRespond,
		"commit rule": (*bank).rejectWithACommitRule,
	}
	endpointsThatCheckBefore = map[string]func(*bank) http.Handler{
		"before the call":       (*bank).checkBeforeTheCall,
		"before the middleware": (*bank).checkBeforeTheMiddleware,
	}
)

// pinClient sends PINs to one bank.
type pinClient struct {
	*database

	bank       *bank
	endpoint   http.Handler
	newRequest func(key, pin string) *http.Request
}

func eachPINEndpoint(t *testing.T, test func(c pinClient), groups ...map[string]func(*bank) http.Handler) {
	t.Helper()
	for _, endpoints := range groups {
		for name, newEndpoint := range endpoints {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				testdb.Each(t, func(t *testing.T) {
					d := newDatabase(t)
					d.reset()
					if testdb.Of(t).Has(testdb.SQLite) {
						d.dsn += "&_txlock=immediate" // The advice requires it.
					}
					b := &bank{gormDB: newApplication(t, d, sql.LevelDefault).gormDB}
					test(pinClient{database: d, bank: b, endpoint: newEndpoint(b), newRequest: withPINInHeader})
				})
			})
		}
	}
}

func (c pinClient) expect(key, pin string, wantStatus int) {
	c.t.Helper()
	response := httptest.NewRecorder()
	c.endpoint.ServeHTTP(response, c.newRequest(key, pin))
	if response.Code != wantStatus {
		c.t.Errorf("key %q with the PIN %s: got status %d, want %d", key, pin, response.Code, wantStatus)
	}
}

// guess sends twice as many wrong PINs as the bank allows, concurrently.
func (c pinClient) guess() {
	var requests sync.WaitGroup
	for guess := range 2 * maxWrongPINs {
		requests.Go(func() { c.expect(fmt.Sprint("guess_", guess), fmt.Sprint("000", guess), http.StatusUnauthorized) })
	}
	requests.Wait()
}

func (c pinClient) expectBalance(want int64) {
	c.t.Helper()
	if got := c.number("SELECT balance FROM wallets WHERE id = 1"); got != want {
		c.t.Errorf("got the balance %d, want %d", got, want)
	}
}

func TestAdviceOnPINsLimitsTheGuesses(t *testing.T) {
	t.Parallel()
	eachPINEndpoint(t, func(c pinClient) {
		c.expect("payment", rightPIN, http.StatusOK)
		c.expect("payment", rightPIN, http.StatusOK)
		c.expectBalance(10)

		c.bank.comparisons.Store(0)
		c.guess()
		c.expect("lucky guess", rightPIN, http.StatusUnauthorized)
		if got := c.bank.comparisons.Load(); got != maxWrongPINs {
			c.t.Errorf("the bank compared %d PINs, want %d", got, maxWrongPINs)
		}
		c.expectBalance(10)
	}, endpointsThatCheckBefore, endpointsThatStoreARejection)
}

func TestStoredRejectionOfAPINNeedsANewKey(t *testing.T) {
	t.Parallel()
	eachPINEndpoint(t, func(c pinClient) {
		c.expect("first", "0000", http.StatusUnauthorized)
		c.expect("first", rightPIN, http.StatusUnauthorized)
		c.expectBalance(0)
		c.expect("second", rightPIN, http.StatusOK)
		c.expectBalance(10)
	}, endpointsThatStoreARejection)
}

func TestUsedKeyDoesNotRevealAPINInAHeader(t *testing.T) {
	t.Parallel()
	eachPINEndpoint(t, func(c pinClient) {
		c.expect("payment", rightPIN, http.StatusOK)
		c.expect("payment", "0000", http.StatusOK)
		c.expectBalance(10)
	}, endpointsThatStoreARejection)
}

func TestCheckBeforeCountsGuessesWithAUsedKey(t *testing.T) {
	t.Parallel()
	eachPINEndpoint(t, func(c pinClient) {
		c.newRequest = withPINInBody
		c.expect("payment", rightPIN, http.StatusOK)
		for guess := range maxWrongPINs {
			c.expect("payment", fmt.Sprint("000", guess), http.StatusUnauthorized)
		}
		c.expect("payment", rightPIN, http.StatusUnauthorized)
		c.expectBalance(10)
	}, endpointsThatCheckBefore)
}

// This test and the next show the mistakes that the pages warn of.
func TestUsedKeyRevealsAPINInTheBody(t *testing.T) {
	t.Parallel()
	eachPINEndpoint(t, func(c pinClient) {
		c.newRequest = withPINInBody
		c.expect("payment", rightPIN, http.StatusOK)
		for guess := range 2 * maxWrongPINs {
			c.expect("payment", fmt.Sprint("000", guess), http.StatusUnprocessableEntity)
		}
		c.expect("payment", rightPIN, http.StatusOK)
	}, endpointsThatStoreARejection)
}

func TestRollbackAllowsUnlimitedGuesses(t *testing.T) {
	t.Parallel()
	eachPINEndpoint(t, func(c pinClient) {
		c.guess()
		c.expect("lucky guess", rightPIN, http.StatusOK)
		c.expectBalance(10)
	}, map[string]func(*bank) http.Handler{"error": (*bank).rejectWithAnError})
}

// The refusal tells the developer, but does not stop an attacker.
func TestDefaultRuleRefusesAWrongPIN(t *testing.T) {
	t.Parallel()
	eachPINEndpoint(t, func(c pinClient) {
		c.expect("guess", "0000", http.StatusInternalServerError)
		c.expect("payment", rightPIN, http.StatusOK)
	}, map[string]func(*bank) http.Handler{"default rule": (*bank).rejectWithTheDefaultRule})
}

func TestCommitRuleForPINsIsAsPrinted(t *testing.T) {
	t.Parallel()
	if !strings.Contains(readFile(t, middlewarePage), "`status < 400 || status == 401`") {
		t.Error("the page does not have the rule of rejectWithACommitRule")
	}
}
