package shop

import (
	"context"
	"encoding/json"
	"net/http"
)

// PlaceOrder returns a handler for net/http and compatible routers.
func PlaceOrder(service Service) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		order := Order{Customer: Customer(r)}
		if err := json.NewDecoder(r.Body).Decode(&order); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		if err := service.Place(r.Context(), &order); err != nil {
			http.Error(w, "please try again", http.StatusInternalServerError)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(http.StatusCreated)
		_ = json.NewEncoder(w).Encode(order)
	}
}

type customerKey struct{}

// Authenticate is a placeholder for the application's authentication.
func Authenticate(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		next.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), customerKey{}, r.Header.Get("X-Customer"))))
	})
}

// Customer returns the customer that Authenticate identified.
func Customer(r *http.Request) string {
	name, _ := r.Context().Value(customerKey{}).(string)
	return name
}
