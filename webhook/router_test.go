package webhook_test

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// A framework whose handlers have a writer of their own answers past the middleware. The client must not read of an
// effect that is undone. examples/routers_test.go has the same for gin, Echo and Fiber.
func TestAnswerPastTheMiddleware(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &errorLog{Interface: logger.Discard}
		db := open(t).Session(&gorm.Session{Logger: logs})
		once := webhook.IdempotencyKey(db, func(*http.Request) string { return "me" })
		server := httptest.NewServer(http.HandlerFunc(func(own http.ResponseWriter, r *http.Request) {
			once(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
				if err := db.WithContext(r.Context()).Create(&payment{ID: "1"}).Error; err != nil {
					t.Error(err)
				}
				http.Error(own, "sold", http.StatusCreated)
			})).ServeHTTP(own, r)
		}))
		r, _ := http.NewRequest(http.MethodPost, server.URL, http.NoBody)
		r.Header.Set("Idempotency-Key", "1")
		if answer, err := http.DefaultClient.Do(r); err == nil {
			t.Error("the client was told", answer.Status)
		}
		server.Close() // it waits for the handler, which logs after its answer
		var rows int64
		if err := db.Model(&payment{}).Count(&rows).Error; err != nil || rows != 0 {
			t.Errorf("%d rows: %v", rows, err)
		}
		if log := strings.Join(logs.lines, "\n"); !strings.Contains(log, "docs/handlers.md") {
			t.Errorf("the log names no cure: %s", log)
		}
	})
}
