// Package storm tests the examples by sending them concurrent duplicate orders while handlers and connections fail. It
// imports only gormtest, GORM, the Standard Webhooks SDK and the example shop.
package storm

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/examples/shop"
	"github.com/gorm-idempotency/idempotency/gormtest"
)

const (
	orders     = 50
	deliveries = 1000
)

// Run delivers 50 orders in 1,000 concurrent requests, half of them with an Idempotency-Key and half as webhooks. Each
// request is retried until it succeeds. Run then checks that each order has one response and was processed once.
func Run(t *testing.T, api func(db *gorm.DB) http.Handler) {
	t.Helper()
	db := gormtest.Open(t)
	if err := db.AutoMigrate(&shop.Order{}, &shop.Movement{}, &shop.Invoice{}); err != nil {
		t.Fatal(err)
	}
	pool, err := db.DB()
	if err != nil {
		t.Fatal(err)
	}
	pool.SetMaxOpenConns(20) // All tests share the server's 200 connections.
	handler := api(db)
	failures := injectFailures(t, db)
	var (
		responses sync.Map
		group     sync.WaitGroup
	)
	for n := range deliveries {
		group.Go(func() {
			order := n % orders
			response := deliver(t, handler, order)
			for tries := 0; tries < 100 && shouldRetry(response.Code); tries++ {
				if response.Body.Len() > 0 && response.Result().Header.Get("Content-Type") == "" {
					t.Errorf("the application's response to an error came too late: %s", response.Body)
				}
				time.Sleep(10 * time.Millisecond) // No real sender retries sooner.
				response = deliver(t, handler, order)
			}
			text := fmt.Sprint(response.Code, response.Header().Values("Content-Type"), response.Body)
			first, _ := responses.LoadOrStore(order, text)
			if response.Code != http.StatusCreated || first != text {
				t.Errorf("order %d: got %s, want status 201 and the first response, %v", order, text, first)
			}
		})
	}
	group.Wait()
	for _, table := range []any{&shop.Order{}, &shop.Movement{}, &shop.Invoice{}} {
		var rows int64
		if err := db.Model(table).Count(&rows).Error; err != nil || rows != orders {
			t.Errorf("%d rows of %T for %d orders: %v", rows, table, orders, err)
		}
	}
	t.Logf("%d requests for %d orders; %d handlers failed, and all connections once", deliveries, orders, failures.Load())
}

func shouldRetry(status int) bool {
	return status == http.StatusConflict || status >= http.StatusInternalServerError
}

func deliver(t *testing.T, handler http.Handler, order int) (w *httptest.ResponseRecorder) {
	t.Helper()
	const body = `{"article": "tea", "quantity": 2}`
	id := fmt.Sprint("order-", order)
	r := httptest.NewRequest(http.MethodPost, "/orders", strings.NewReader(body))
	r.Header.Set("Content-Type", "application/json")
	if order%2 == 0 {
		r.Header.Set("X-Customer", "ann")
		r.Header.Set("Idempotency-Key", id)
	} else {
		r.URL.Path = "/webhooks/marketplace"
		r.RequestURI = "/webhooks/marketplace"
		sender, err := standardwebhooks.NewWebhook(shop.Secret)
		if err != nil {
			t.Error(err)
		}
		now := time.Now()
		signature, err := sender.Sign(id, now, []byte(body))
		if err != nil {
			t.Error(err)
		}
		r.Header.Set("Webhook-Id", id)
		r.Header.Set("Webhook-Timestamp", fmt.Sprint(now.Unix()))
		r.Header.Set("Webhook-Signature", signature)
	}
	w = httptest.NewRecorder()
	defer func() {
		if recover() != nil { // Recover as net/http's server does, for routers that do not.
			w.Code = http.StatusInternalServerError
		}
	}()
	handler.ServeHTTP(w, r)
	return w
}

// injectFailures makes every tenth invoice fail, after the order and the movement were written. The first failure is a
// panic, and the second terminates all connections.
func injectFailures(t *testing.T, db *gorm.DB) *atomic.Int64 {
	t.Helper()
	var invoices, failures atomic.Int64
	err := db.Callback().Create().After("gorm:create").Register("storm", func(tx *gorm.DB) {
		if tx.Statement.Table != "invoices" || invoices.Add(1)%10 != 1 {
			return
		}
		switch failures.Add(1) {
		case 1:
			panic("the printer is on fire")
		case 2:
			_ = tx.AddError(tx.Session(&gorm.Session{NewDB: true}).
				Exec("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database() ORDER BY pid = pg_backend_pid()").Error)
		default:
			_ = tx.AddError(errors.New("the printer has no paper"))
		}
	})
	if err != nil {
		t.Fatal(err)
	}
	return &failures
}
