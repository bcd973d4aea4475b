package idempotencygin_test

import (
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"

	"github.com/gin-gonic/gin"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencygin"
	"github.com/gorm-idempotency/idempotency/internal/testrig/routersuite"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// gin-contrib/sessions keeps the writer that its middleware saw, and saves a session there.
func TestSessionCookieReachesTheClient(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		var sessionWriter http.ResponseWriter
		sessions := func(c *gin.Context) {
			sessionWriter = c.Writer
			c.Writer.Header().Add("Set-Cookie", "csrf=1")
		}
		guard := idempotencygin.IdempotencyKey(routersuite.Open(t, idempotency.Config{}), func(*gin.Context) string { return "ann" })
		engine := gin.New()
		engine.POST("/", sessions, guard, func(c *gin.Context) {
			sessionWriter.Header().Add("Set-Cookie", "session=1")
			c.Writer.Header().Add("Set-Cookie", "theme=dark")
			c.JSON(http.StatusCreated, "created")
		})
		for _, want := range [][]string{{"csrf=1", "session=1", "theme=dark"}, {"csrf=1"}} {
			r := httptest.NewRequest(http.MethodPost, "/", http.NoBody)
			r.Header.Set("Idempotency-Key", "1")
			w := httptest.NewRecorder()
			engine.ServeHTTP(w, r)
			if got := w.Header().Values("Set-Cookie"); w.Code != http.StatusCreated || !slices.Equal(got, want) {
				t.Errorf("got %d with the cookies %q, want 201 with %q", w.Code, got, want)
			}
		}
	})
}
