package idempotencyecho4_test

import (
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/labstack/echo/v4"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencyecho4"
	"github.com/gorm-idempotency/idempotency/internal/testrig/routersuite"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestErrorOnASavedResponseRollsBack(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := routersuite.Open(t, idempotency.Config{})
		protect := idempotencyecho4.IdempotencyKey(db, func(echo.Context) string { return "customer-1" })
		for range 2 {
			request := httptest.NewRequest(http.MethodPost, "/", http.NoBody)
			request.Header.Set("Idempotency-Key", "1")
			w := httptest.NewRecorder()
			c := echo.New().NewContext(request, w)
			saved := c.Response()
			err := protect(func(echo.Context) error {
				saved.WriteHeader(http.StatusServiceUnavailable)
				return nil
			})(c)
			if err != nil || w.Code != http.StatusServiceUnavailable {
				t.Errorf("got status %d and error %v, want the handler's 503", w.Code, err)
			}
		}
	})
}
