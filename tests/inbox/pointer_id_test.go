package inbox_test

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestEveryEndpointFindsAnIDInAnArray(t *testing.T) {
	sender := webhook.Sender{Source: "custom", ID: webhook.FieldID("/0/id"), Verify: func(http.Header, []byte) error { return nil }, Keep: []string{}}
	eachEntryPoint(t, setup{}, func(t *testing.T, a *app, enter entryPoint) {
		for range 2 {
			r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(`[{"id":"1"}]`))
			requireEqual(t, "settled", enter(a, sender, r, "1"), true)
		}
		a.requireOrders("1")
	})
}
