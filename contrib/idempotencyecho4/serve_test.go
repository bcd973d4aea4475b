package idempotencyecho4_test

import (
	"net"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/labstack/echo/v4"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencyecho4"
	"github.com/gorm-idempotency/idempotency/internal/testrig/routersuite"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// After middleware.Timeout has responded, Echo resets the context for another request while the handler still runs.
func TestReusedContextIsLeftAlone(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := routersuite.Open(t, idempotency.Config{})
		request := httptest.NewRequest(http.MethodPost, "/", http.NoBody)
		request.Header.Set("Idempotency-Key", "1")
		c := echo.New().NewContext(request, httptest.NewRecorder())
		otherRequest := httptest.NewRequest(http.MethodGet, "/other", http.NoBody)

		protect := idempotencyecho4.IdempotencyKey(db, func(echo.Context) string { return "customer-1" })
		err := protect(func(c echo.Context) error {
			c.Reset(otherRequest, httptest.NewRecorder())
			return nil
		})(c)

		if err == nil || c.Request() != otherRequest || c.Response().Committed {
			t.Errorf("got error %v, request %s and committed %t; want an error, and the other request untouched", err, c.Request().URL, c.Response().Committed)
		}
		var keys int64
		if err := db.Model(&idempotency.IdempotencyKey{}).Count(&keys).Error; err != nil || keys != 0 {
			t.Errorf("got %d keys and error %v, want a rollback", keys, err)
		}
	})
}

// The method Unwrap of this error panics.
func TestErrorThatHoldsANilPointerIsPassedOn(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		protect := idempotencyecho4.IdempotencyKey(routersuite.Open(t, idempotency.Config{}), func(echo.Context) string { return "customer-1" })
		request := httptest.NewRequest(http.MethodPost, "/", http.NoBody)
		request.Header.Set("Idempotency-Key", "1")
		var failure error = (*net.OpError)(nil)
		err := protect(func(echo.Context) error { return failure })(echo.New().NewContext(request, httptest.NewRecorder()))
		if err != failure { //nolint:errorlint // The error handler must receive the same value.
			t.Errorf("got %#v, want the handler's error", err)
		}
	})
}
