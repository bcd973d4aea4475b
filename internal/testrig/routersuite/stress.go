package routersuite

import (
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const (
	stressOrders   = 50
	stressRequests = 1000
)

// Shop is an application that takes orders at POST /orders, with an Idempotency-Key, and at POST /webhooks/marketplace,
// as Standard Webhooks. It responds with 201.
type Shop struct {
	// Secret signs the webhooks.
	Secret string

	// Models are the tables in which each order creates one row. One of them is "invoices", which is written last.
	Models []any

	// Start serves the application until the test ends, and returns its URL.
	Start func(t *testing.T, db *gorm.DB) (url string)
}

// Stress delivers 50 orders in 1,000 concurrent requests on every database, while handlers and connections fail. Each
// request is retried until it succeeds. Stress then checks that each order has one response and was processed once.
func Stress(t *testing.T, shop Shop) {
	t.Helper()
	testdb.Each(t, shop.stress)
}

type invoice struct {
	ID      uint
	OrderID uint
}

func testStress(t *testing.T, router Router) {
	t.Helper()
	const secret = "whsec_c3RyZXNzIHRlc3Qgc2lnbmluZyBrZXk=" //nolint:gosec // It is only for this test.
	sender := webhook.StandardWebhooks("marketplace", secret)
	start := func(t *testing.T, db *gorm.DB, guard Guard) string {
		t.Helper()
		handler := func(c Context) error { return placeOrder(db, c) }
		return router(t, App{DB: db, Guards: []Guard{guard}, Mount: OnRoute, Handler: handler, HandleError: describeError, Log: func(LogEntry) {}})
	}
	db := Open(t, idempotency.Config{}, &order{}, &invoice{})
	injectFailures(t, db)
	deliverAll(t, secret, start(t, db, byKey), start(t, db, Guard{Sender: &sender}))
	expectOneRowPerOrder(t, db, &order{}, &invoice{})
}

func placeOrder(db *gorm.DB, c Context) error {
	var placed order
	if err := c.BindJSON(&placed); err != nil {
		return err
	}
	db = db.WithContext(c.RequestContext())
	if err := db.Create(&placed).Error; err != nil {
		return err
	}
	if err := db.Create(&invoice{OrderID: placed.ID}).Error; err != nil {
		return err
	}
	return c.JSON(http.StatusCreated, placed)
}

func (s Shop) stress(t *testing.T) {
	t.Helper()
	db := Open(t, idempotency.Config{}, s.Models...)
	injectFailures(t, db)
	url := s.Start(t, db)
	deliverAll(t, s.Secret, url, url)
	expectOneRowPerOrder(t, db, s.Models...)
}

// deliverAll sends the even orders to the API at apiURL, and the odd ones as webhooks to webhookURL.
func deliverAll(t *testing.T, secret, apiURL, webhookURL string) {
	t.Helper()
	signer, err := standardwebhooks.NewWebhook(secret)
	if err != nil {
		t.Fatal(err)
	}
	client := newClient(t)
	client.Timeout = 0 // It would include the wait for a connection.
	var (
		responses sync.Map
		group     sync.WaitGroup
	)
	for n := range stressRequests {
		group.Go(func() {
			number := n % stressOrders
			id := fmt.Sprint("order-", number)
			got, err := deliver(client, func() (*http.Request, error) {
				if number%2 == 0 {
					return apiRequest(apiURL, id)
				}
				return webhookRequest(webhookURL, id, signer)
			})
			text := fmt.Sprint(got.status, got.header.Values("Content-Type"), got.body)
			first, _ := responses.LoadOrStore(id, text)
			if got.status != http.StatusCreated || first != text || !strings.Contains(got.body, `"`+id+`"`) {
				t.Errorf("%s: got %s and error %v, want status 201 and the first response, %v", id, text, err, first)
			}
		})
	}
	group.Wait()
}

// deliver retries a request until it gets a final response. A router without recovery middleware closes the connection
// after a panic.
func deliver(client *http.Client, newRequest func() (*http.Request, error)) (response, error) {
	const maxAttempts = 100
	for attempt := 1; ; attempt++ {
		r, err := newRequest()
		if err != nil {
			return response{}, err
		}
		got, err := do(client, r)
		retryable := err != nil || got.status == http.StatusConflict || got.status >= http.StatusInternalServerError
		if !retryable || attempt == maxAttempts {
			return got, err
		}
		if got.body != "" && got.header.Get("Content-Type") == "" {
			return got, errors.New("the response to an error was written after its headers")
		}
		time.Sleep(10 * time.Millisecond) // A real sender backs off too.
	}
}

// orderBody names the article after the order, so that a response to a different request is detected.
func orderBody(id string) string { return fmt.Sprintf(`{"article": %q, "quantity": 2}`, id) }

func apiRequest(url, id string) (*http.Request, error) {
	r, err := http.NewRequest(http.MethodPost, url+ordersPath, strings.NewReader(orderBody(id)))
	if err != nil {
		return nil, err
	}
	r.Header.Set("Content-Type", "application/json")
	r.Header.Set("X-Customer", "customer-1")
	r.Header.Set("Idempotency-Key", id)
	return r, nil
}

func webhookRequest(url, id string, signer *standardwebhooks.Webhook) (*http.Request, error) {
	r, err := http.NewRequest(http.MethodPost, url+webhookPath, strings.NewReader(orderBody(id)))
	if err != nil {
		return nil, err
	}
	now := time.Now()
	signature, err := signer.Sign(id, now, []byte(orderBody(id)))
	r.Header.Set("Content-Type", "application/json")
	r.Header.Set("Webhook-Id", id)
	r.Header.Set("Webhook-Timestamp", strconv.FormatInt(now.Unix(), 10))
	r.Header.Set("Webhook-Signature", signature)
	return r, err
}

// injectFailures makes every tenth invoice fail, after the order was written. The first failure is a panic, and the
// second loses the database connection.
func injectFailures(t *testing.T, db *gorm.DB) {
	t.Helper()
	var invoices, failures atomic.Int64
	err := db.Callback().Create().After("gorm:create").Register("routersuite", func(tx *gorm.DB) {
		if tx.Statement.Table != "invoices" || invoices.Add(1)%10 != 1 {
			return
		}
		switch failures.Add(1) {
		case 1:
			panic("the printer is on fire")
		case 2:
			_ = tx.AddError(errors.Join(errFailed, dropConnection(tx.Session(&gorm.Session{NewDB: true}))))
		default:
			_ = tx.AddError(errFailed)
		}
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if failures.Load() < 3 {
			t.Errorf("%d failures were injected, want at least 3", failures.Load())
		}
	})
}

// dropConnection makes the server close db's own connection. SQLite has none to lose.
func dropConnection(db *gorm.DB) error {
	switch db.Name() {
	case "postgres":
		return db.Exec("SELECT pg_terminate_backend(pg_backend_pid())").Error
	case "mysql":
		return db.Exec("KILL CONNECTION_ID()").Error
	}
	return nil
}

func expectOneRowPerOrder(t *testing.T, db *gorm.DB, models ...any) {
	t.Helper()
	for _, model := range models {
		var rows int64
		if err := db.Model(model).Count(&rows).Error; err != nil || rows != stressOrders {
			t.Errorf("got %d rows of %T and error %v, want %d", rows, model, err, stressOrders)
		}
	}
}
