// Command charges is an API that charges a card at a bank and responds with the charge. See README.md. It imports only
// the library's public packages, GORM, errgroup and the example shop.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"sync"

	"golang.org/x/sync/errgroup"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/examples/shop"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// Charge is returned by the bank, stored by the API and returned to its client.
type Charge struct {
	ID     string `json:"id"`
	Amount int    `json:"amount"`
}

// api charges a card once per Idempotency-Key. It calls the bank before the transaction begins, so the transaction
// takes only a few milliseconds.
func api(gormDB *gorm.DB, bank string) http.Handler {
	db := idempotency.Wrap(gormDB)
	mux := http.NewServeMux()
	mux.HandleFunc("POST /charges", func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, 1<<20))
		if err != nil {
			http.Error(w, "cannot read the request body", http.StatusBadRequest)
			return
		}
		var requested Charge
		if err := json.Unmarshal(body, &requested); err != nil {
			webhook.Error(w, r, webhook.ErrBody)
			return
		}
		var charged Charge
		_, result, err := db.WithContext(r.Context()).IdempotentValue(
			"charges", r.Header.Get("Idempotency-Key"), body,
			func(tx *gorm.DB) (Charge, error) { return charged, tx.Create(&charged).Error },
			idempotency.WithBefore(func(ctx context.Context, key string) (err error) {
				charged, err = request(ctx, bank, key, body)
				// No digest is stored before the first commit, so the bank may replay a charge of a different amount.
				if err == nil && charged.Amount != requested.Amount {
					return fmt.Errorf("%w: the bank charged a different amount for this key", idempotency.ErrDigestMismatch)
				}
				return err
			}),
		)
		if err != nil {
			webhook.Error(w, r, err)
			return
		}
		webhook.WriteResult(w, result)
	})
	return mux
}

// request sends a charge request to url. The key lets the server recognize a retry.
func request(ctx context.Context, url, key string, body []byte) (charge Charge, err error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(body)) //nolint:gosec // the URL is not user input
	if err != nil {
		return charge, err
	}
	r.Header.Set("Idempotency-Key", key)
	response, err := http.DefaultClient.Do(r) //nolint:gosec // the URL is not user input
	if err != nil {
		return charge, err
	}
	defer func() { _ = response.Body.Close() }()
	if response.StatusCode != http.StatusOK {
		return charge, errors.New(response.Status)
	}
	return charge, json.NewDecoder(response.Body).Decode(&charge)
}

// bank charges once per key. It calls shouldRespond after each charge, and drops the response if that returns false.
type bank struct {
	shouldRespond func(requests int) bool

	mu       sync.Mutex
	requests int
	charges  map[string]Charge
}

func (b *bank) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var requested Charge
	if err := json.NewDecoder(r.Body).Decode(&requested); err != nil {
		http.Error(w, "the request body is not valid JSON", http.StatusBadRequest)
		return
	}
	b.mu.Lock()
	b.requests++
	requests := b.requests
	key := r.Header.Get("Idempotency-Key")
	charge, known := b.charges[key]
	if !known {
		charge = Charge{ID: fmt.Sprint("ch_", len(b.charges)+1), Amount: requested.Amount}
		b.charges[key] = charge
	}
	b.mu.Unlock()
	if !b.shouldRespond(requests) {
		w.WriteHeader(http.StatusBadGateway)
		return
	}
	_ = json.NewEncoder(w).Encode(charge)
}

// run makes 25 payments. Each is sent as 4 concurrent requests, which are retried until they succeed. Every third
// response from the bank is lost.
func run(ctx context.Context, gormDB *gorm.DB) (b *bank, rows int64, err error) {
	b = &bank{charges: make(map[string]Charge), shouldRespond: func(requests int) bool { return requests%3 != 0 }}
	bankServer := httptest.NewServer(b)
	defer bankServer.Close()
	apiServer := httptest.NewServer(api(gormDB, bankServer.URL))
	defer apiServer.Close()
	var clients errgroup.Group
	for n := range 25 * 4 {
		clients.Go(func() error {
			for {
				_, err := request(ctx, apiServer.URL+"/charges", fmt.Sprint("payment-", n%25), []byte(`{"amount": 4200}`))
				if err == nil || ctx.Err() != nil {
					return err
				}
			}
		})
	}
	if err := clients.Wait(); err != nil {
		return b, 0, err
	}
	err = gormDB.Model(&Charge{}).Count(&rows).Error
	return b, rows, err
}

func main() {
	gormDB, err := shop.Open(idempotency.Config{})
	if err != nil {
		log.Fatal(err)
	}
	if err := gormDB.AutoMigrate(&Charge{}); err != nil {
		log.Fatal(err)
	}
	b, rows, err := run(context.Background(), gormDB)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("25 payments, each requested 4 times: %d charges, %d requests to the bank, %d rows\n", len(b.charges), b.requests, rows)
}
