// An API that charges a card at a bank, and answers with the charge. README.md says what to look at.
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

// Charge is what the bank answers, the API stores, and its client gets.
type Charge struct {
	ID     string `json:"id"`
	Amount int    `json:"amount"`
}

// api charges a card for each Idempotency-Key. The bank is asked before the transaction, which takes a few milliseconds
// then.
func api(db *gorm.DB, bank string) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("POST /charges", func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, 1<<20))
		if err != nil {
			http.Error(w, "the body does not come", http.StatusBadRequest)
			return
		}
		var asked Charge
		if err := json.Unmarshal(body, &asked); err != nil {
			webhook.Error(w, r, webhook.ErrBody)
			return
		}
		var charged Charge
		charge, _, err := idempotency.DoValue(
			db.WithContext(r.Context()), "charges", r.Header.Get("Idempotency-Key"), body,
			func(tx *gorm.DB) (Charge, error) { return charged, tx.Create(&charged).Error },
			idempotency.WithBefore(func(ctx context.Context, key string) (err error) {
				charged, err = request(ctx, bank, key, body)
				// No digest is stored before the first commit, so the bank may replay a charge of a different amount.
				if err == nil && charged.Amount != asked.Amount {
					return fmt.Errorf("%w: the bank charged a different amount for this key", idempotency.ErrDigestMismatch)
				}
				return err
			}),
		)
		if err != nil {
			webhook.Error(w, r, err)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(charge)
	})
	return mux
}

// request asks for a charge. The key tells the other side that it is the same one as before.
func request(ctx context.Context, url, key string, body []byte) (charge Charge, err error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(body)) //nolint:gosec // the bank is ours to choose
	if err != nil {
		return charge, err
	}
	r.Header.Set("Idempotency-Key", key)
	response, err := http.DefaultClient.Do(r) //nolint:gosec // as above
	if err != nil {
		return charge, err
	}
	defer func() { _ = response.Body.Close() }()
	if response.StatusCode != http.StatusOK {
		return charge, errors.New(response.Status)
	}
	return charge, json.NewDecoder(response.Body).Decode(&charge)
}

// bank charges once for each key. answer is called between the charge and the answer to a request, and says whether
// that is sent.
type bank struct {
	answer func(requests int) bool

	mu       sync.Mutex
	requests int
	charges  map[string]Charge
}

func (b *bank) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var asked Charge
	if err := json.NewDecoder(r.Body).Decode(&asked); err != nil {
		http.Error(w, "not JSON", http.StatusBadRequest)
		return
	}
	b.mu.Lock()
	b.requests++
	requests, key := b.requests, r.Header.Get("Idempotency-Key")
	charge, known := b.charges[key]
	if !known {
		charge = Charge{ID: fmt.Sprint("ch_", len(b.charges)+1), Amount: asked.Amount}
		b.charges[key] = charge
	}
	b.mu.Unlock()
	if !b.answer(requests) {
		w.WriteHeader(http.StatusBadGateway)
		return
	}
	_ = json.NewEncoder(w).Encode(charge)
}

// run has 25 clients pay, each by 4 requests at once, which they repeat until they have an answer. Every third answer
// of the bank is lost.
func run(ctx context.Context, db *gorm.DB) (b *bank, rows int64, err error) {
	b = &bank{charges: make(map[string]Charge), answer: func(requests int) bool { return requests%3 != 0 }}
	there := httptest.NewServer(b)
	defer there.Close()
	here := httptest.NewServer(api(db, there.URL))
	defer here.Close()
	var clients errgroup.Group
	for n := range 25 * 4 {
		clients.Go(func() error {
			for {
				_, err := request(ctx, here.URL+"/charges", fmt.Sprint("payment-", n%25), []byte(`{"amount": 4200}`))
				if err == nil || ctx.Err() != nil {
					return err
				}
			}
		})
	}
	return b, rows, errors.Join(clients.Wait(), db.Model(&Charge{}).Count(&rows).Error)
}

func main() {
	db, err := shop.Open(idempotency.Config{})
	if err != nil {
		log.Fatal(err)
	}
	if err := db.AutoMigrate(&Charge{}); err != nil {
		log.Fatal(err)
	}
	b, rows, err := run(context.Background(), db)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("25 payments, each requested 4 times: %d charges by %d requests to the bank, %d rows\n", len(b.charges), b.requests, rows)
}
