package idempotency_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// A Stripe endpoint receives the same payment twice, and then a request with an invalid signature.
func Example_webhook() {
	const secret = "whsec_1"
	gormDB, done := openDB()
	defer done()
	endpoint := webhook.Handler(gormDB, webhook.Stripe(secret), func(tx *gorm.DB, event webhook.Event) error {
		if err := tx.Create(&Order{ID: event.ID}).Error; err != nil {
			return err
		}
		return idempotency.Respond(tx, http.StatusCreated, map[string]string{"payment": event.ID})
	})
	for _, request := range []*http.Request{
		gormtest.Stripe(1, 1).Request(secret), gormtest.Stripe(1, 2).Request(secret), gormtest.Stripe(1, 3).Request("wrong secret"),
	} {
		w := httptest.NewRecorder()
		endpoint.ServeHTTP(w, request)
		if w.Code != http.StatusCreated {
			fmt.Println(w.Code, http.StatusText(w.Code))
			continue
		}
		fmt.Println(w.Code, w.Header()["Idempotent-Replayed"], strings.TrimSpace(w.Body.String()))
	}
	// Output:
	// 201 [] {"payment":"evt_0000000000000001"}
	// 201 [true] {"payment":"evt_0000000000000001"}
	// 401 Unauthorized
}

// The middleware wraps an ordinary HTTP handler, and the client retries a request.
func Example_idempotencyKey() {
	gormDB, done := openDB()
	defer done()
	pay := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := gormDB.WithContext(r.Context()).Create(&Order{ID: r.FormValue("id")}).Error; err != nil {
			http.Error(w, "try again", http.StatusInternalServerError)
			return
		}
		w.WriteHeader(http.StatusCreated)
	})
	customer := func(*http.Request) string { return "customer 1" } // Return the authenticated user here.
	mux := http.NewServeMux()
	mux.Handle("POST /payments", webhook.IdempotencyKey(gormDB, customer)(pay))
	for range 2 {
		r := httptest.NewRequest(http.MethodPost, "/payments", strings.NewReader("id=A-1"))
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		r.Header.Set("Idempotency-Key", "8e03978e-40d5-43e8-bc93-6894a57f9324")
		w := httptest.NewRecorder()
		mux.ServeHTTP(w, r)
		fmt.Println(w.Code, w.Header()["Idempotent-Replayed"])
	}
	// Output:
	// 201 []
	// 201 [true]
}
