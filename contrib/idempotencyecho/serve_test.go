package idempotencyecho_test

import (
	"net"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/labstack/echo/v5"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencyecho"
	"github.com/gorm-idempotency/idempotency/internal/testrig/routersuite"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// The method Unwrap of this error panics.
func TestErrorThatHoldsANilPointerIsPassedOn(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		protect := idempotencyecho.IdempotencyKey(routersuite.Open(t, idempotency.Config{}), func(*echo.Context) string { return "customer-1" })
		request := httptest.NewRequest(http.MethodPost, "/", http.NoBody)
		request.Header.Set("Idempotency-Key", "1")
		var failure error = (*net.OpError)(nil)
		err := protect(func(*echo.Context) error { return failure })(echo.New().NewContext(request, httptest.NewRecorder()))
		if err != failure { //nolint:errorlint // The error handler must receive the same value.
			t.Errorf("got %#v, want the handler's error", err)
		}
	})
}
