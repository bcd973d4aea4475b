//go:build !no_http

package main

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/webhook"
)

const keyHeader = "Idempotency-Key"

func init() { //nolint:gochecknoinits // the build constraint decides whether the workloads exist
	workloads["webhook"] = deliverWebhook
	workloads["middleware"] = deliverThroughMiddleware
}

func deliverWebhook(c client, prefix string) error {
	sender := webhook.Sender{
		Source: "provider",
		ID:     webhook.HeaderID(keyHeader),
		Verify: func(http.Header, []byte) error { return nil },
	}
	e := event{id: prefix + "webhook", response: append(everyByte(), token...)}
	handler := webhook.Handler(c.db, sender, func(tx *gorm.DB, _ webhook.Event) error { return e.handle(tx) })
	return post(handler, e.id)
}

func deliverThroughMiddleware(c client, prefix string) error {
	id := prefix + "middleware"
	middleware := webhook.IdempotencyKey(c.db, func(*http.Request) string { return "ann" })
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := recordEffect(c.db.WithContext(r.Context()), id); err != nil {
			webhook.Error(w, r, err)
			return
		}
		w.Header().Set("Location", "/orders/"+token)
		w.WriteHeader(http.StatusCreated)
		fmt.Fprint(w, token)
	})
	return post(middleware(handler), id)
}

// post prints a handler's response, including the headers that the application controls.
func post(handler http.Handler, id string) error {
	request := httptest.NewRequest(http.MethodPost, "/orders?a=1", strings.NewReader(`{"total": 1}`))
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set(keyHeader, id)
	response := httptest.NewRecorder()
	handler.ServeHTTP(response, request)
	if response.Code != http.StatusCreated {
		return fmt.Errorf("%q: status %d: %s", id, response.Code, response.Body)
	}
	header := response.Header()
	fmt.Fprintf(os.Stdout, "%q: %q %q %s\n", id, header["Location"], header["Content-Type"], summarize(response.Body.Bytes()))
	return nil
}
