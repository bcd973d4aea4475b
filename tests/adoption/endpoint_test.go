//go:build exhaustive

package adoption

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

var ErrSoldOut = errors.New("sold out")

// Shop keeps its stock as the balance of wallet 1, and its orders as guests.
type Shop struct{ gormDB *gorm.DB }

func (s *Shop) PlaceOrder(ctx context.Context, body []byte) (Guest, error) {
	db := s.gormDB.WithContext(ctx)
	inStock, err := withdraw(db, 1, 1)
	if err != nil {
		return Guest{}, err
	}
	if !inStock {
		return Guest{}, ErrSoldOut
	}
	order := Guest{Email: string(body)}
	err = db.Create(&order).Error
	return order, err
}

// Server is the shop's API. Its constructor starts a goroutine, as that of a worker pool would.
type Server struct {
	shop          *Shop
	stop, stopped chan struct{}
}

func NewServer(gormDB *gorm.DB) *Server {
	s := &Server{shop: &Shop{gormDB: gormDB}, stop: make(chan struct{}), stopped: make(chan struct{})}
	go func() {
		defer close(s.stopped)
		<-s.stop
	}()
	return s
}

func (s *Server) Close() {
	close(s.stop)
	<-s.stopped
}

func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	serveOrder(w, r, s.shop.gormDB, s.shop, r.Header.Get("Idempotency-Key"), body)
}

func newOrder(key, body string) *http.Request {
	request := httptest.NewRequest(http.MethodPost, "/orders", strings.NewReader(body))
	request.Header.Set("Idempotency-Key", key)
	return request
}

func TestEndpointSendsItsStoredResponse(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := newDatabase(t)
		d.reset("UPDATE wallets SET balance = 1")
		server := NewServer(newApplication(t, d, sql.LevelDefault).gormDB)
		defer server.Close()
		expect := func(key, body string, wantStatus int, wantBody string) {
			t.Helper()
			response := httptest.NewRecorder()
			server.ServeHTTP(response, newOrder(key, body))
			isJSON := strings.Contains(response.Header().Get("Content-Type"), "json")
			if response.Code != wantStatus || !isJSON || !strings.Contains(response.Body.String(), wantBody) {
				t.Errorf("key %q: got %d %v %s, want %d with %s", key, response.Code, response.Header(), response.Body, wantStatus, wantBody)
			}
		}

		expect("first", "ann", http.StatusCreated, `{"ID":1,"Email":"ann"}`)
		expect("second", "bob", http.StatusUnprocessableEntity, `"sold out"`)

		requireNoError(t, credit(d.observer, 1, 5)) // New stock must not change a stored response.
		expect("first", "ann", http.StatusCreated, `{"ID":1,"Email":"ann"}`)
		expect("second", "bob", http.StatusUnprocessableEntity, `"sold out"`)
		expect("", "eve", http.StatusBadRequest, `"status":400`)
		if stock, orders := d.number(balance), d.number(customers); stock != 5 || orders != 1 {
			t.Errorf("got stock %d and %d orders, want 5 and 1", stock, orders)
		}
	})
}

func TestPayloadsOfFormsAndURLs(t *testing.T) {
	t.Parallel()
	form := func(body string) []byte {
		values, err := url.ParseQuery(body)
		if err != nil {
			t.Error(err)
		}
		return formPayload(values)
	}
	api := func(path string) []byte {
		return payloadWithURL(httptest.NewRequest(http.MethodPost, path, nil), []byte("{}"))
	}
	testdb.Each(t, func(t *testing.T) {
		db := idempotency.Wrap(newApplication(t, newDatabase(t), sql.LevelDefault).gormDB)
		for _, delivery := range []struct {
			id      string
			payload []byte
			want    error
		}{
			{id: "form", payload: form("trade=7&amount=5&time=1&sign=a")},
			{id: "form", payload: form("trade=7&amount=5&time=2&sign=b")},
			{id: "form", payload: form("trade=7&amount=6&time=3&sign=c"), want: idempotency.ErrDigestMismatch},
			{id: "api", payload: api("/orders/7/refund")},
			{id: "api", payload: api("/orders/7/refund")},
			{id: "api", payload: api("/orders/8/refund"), want: idempotency.ErrDigestMismatch},
		} {
			_, err := db.Idempotent("shop", delivery.id, delivery.payload, func(*gorm.DB) error { return nil })
			if !errors.Is(err, delivery.want) {
				t.Errorf("%q: got error %v, want %v", delivery.payload, err, delivery.want)
			}
		}
	})
}

func TestEndpointPassesTheCrashAndConcurrencyTests(t *testing.T) {
	t.Parallel()
	deliver := newDeliver(func(event int) *http.Request { return newOrder(fmt.Sprint("key_", event), "ann") })
	testdb.Each(t, func(t *testing.T) {
		open := func() *gorm.DB {
			d := newDatabase(t)
			d.reset("UPDATE wallets SET balance = 100")
			gormDB := newApplication(t, d, sql.LevelDefault).gormDB
			pool, err := gormDB.DB()
			requireNoError(t, err)
			pool.SetMaxOpenConns(10)
			return gormDB
		}
		gormtest.CrashPoints(t, open(), deliver)
		gormtest.Hammer(t, open(), deliver)
	})
}

func TestCreditReportsAMissingWallet(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := newDatabase(t)
		d.reset()
		gormDB := newApplication(t, d, sql.LevelDefault).gormDB
		deliver := func(walletID uint, amount int64) error {
			_, err := idempotency.Do(gormDB, "shop", fmt.Sprint("credit of ", amount), nil, func(tx *gorm.DB) error { return credit(tx, walletID, amount) })
			return err
		}

		if err := deliver(3, 10); !errors.Is(err, gorm.ErrRecordNotFound) {
			t.Fatalf("a missing wallet: got %v, want %v", err, gorm.ErrRecordNotFound)
		}
		requireNoError(t, d.observer.Create(&Wallet{ID: 3}).Error)
		requireNoError(t, deliver(3, 10))
		if got := d.number("SELECT balance FROM wallets WHERE id = 3"); got != 10 {
			t.Errorf("got the balance %d after the retry, want 10", got)
		}

		looksMissing := errors.Is(deliver(3, 0), gorm.ErrRecordNotFound)
		if want := testdb.Of(t).Has(testdb.MySQL); looksMissing != want {
			t.Errorf("a credit of zero looks like a missing wallet: got %t, want %t", looksMissing, want)
		}
	})
}
