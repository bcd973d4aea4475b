package main

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/gin-gonic/gin"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/examples/storm"
)

func TestDuplicateOrdersAreProcessedOnce(t *testing.T) {
	t.Parallel()
	storm.Run(t, func(db *gorm.DB) http.Handler { return api(db) })
}

// After the handler, the middleware would silently protect nothing.
func TestWrapAfterTheHandler(t *testing.T) {
	t.Parallel()
	r := gin.New()
	r.Use(gin.RecoveryWithWriter(io.Discard))
	r.POST("/", func(*gin.Context) {}, wrap(func(next http.Handler) http.Handler { return next }))
	w := httptest.NewRecorder()
	r.ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/", http.NoBody))
	if w.Code != http.StatusInternalServerError {
		t.Errorf("got status %d, want 500", w.Code)
	}
}
