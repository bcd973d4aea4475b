package idempotencygin_test

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/gin-gonic/gin"
	"github.com/gin-gonic/gin/binding"
	"gorm.io/gorm"
	"gorm.io/gorm/clause"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/contrib/idempotencygin"
	"github.com/gorm-idempotency/idempotency/internal/testrig/routersuite"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const (
	rightPIN     = "1234"
	maxWrongPINs = 3
)

type account struct {
	ID       uint
	Failures int
}

// checkPIN returns a handler that counts wrong PINs, and calls reject for a wrong PIN or a locked account.
func checkPIN(db *gorm.DB, reject gin.HandlerFunc) gin.HandlerFunc {
	return func(c *gin.Context) {
		var request struct{ PIN string }
		if err := c.ShouldBindBodyWith(&request, binding.JSON); err != nil {
			_ = c.AbortWithError(http.StatusBadRequest, err)
			return
		}
		isAccepted := false
		err := db.WithContext(c.Request.Context()).Transaction(func(tx *gorm.DB) error {
			var found account
			if err := tx.Clauses(clause.Locking{Strength: "UPDATE"}).Take(&found, 1).Error; err != nil {
				return err
			}
			isAccepted = found.Failures < maxWrongPINs && request.PIN == rightPIN
			if isAccepted {
				return nil
			}
			return tx.Model(&found).Update("failures", found.Failures+1).Error
		})
		switch {
		case err != nil:
			_ = c.AbortWithError(http.StatusInternalServerError, err)
		case !isAccepted:
			reject(c)
		}
	}
}

// This test runs the advice of docs/http-middleware.md on counting wrong PINs, and the mistakes that it warns of.
func TestLimitOnWrongPINs(t *testing.T) {
	t.Parallel()
	respond := func(c *gin.Context) { c.AbortWithStatusJSON(http.StatusUnauthorized, "rejected") }
	reportError := func(c *gin.Context) { _ = c.AbortWithError(http.StatusUnauthorized, errors.New("rejected")) }
	rule := webhook.CommitIf(func(status int, _ http.Header, _ []byte) bool { return status < 400 || status == 401 })
	const (
		locked    = http.StatusUnauthorized
		unlimited = http.StatusCreated
	)
	for name, test := range map[string]struct {
		handlers func(db *gorm.DB) gin.HandlersChain

		// wantStatus is that of the right PIN, after too many wrong ones.
		wantStatus int
	}{
		"check before the middleware": {wantStatus: locked, handlers: func(db *gorm.DB) gin.HandlersChain {
			return gin.HandlersChain{checkPIN(db, reportError), idempotencygin.IdempotencyKey(db, sameCustomer)}
		}},
		"rule and a response": {wantStatus: locked, handlers: func(db *gorm.DB) gin.HandlersChain {
			return gin.HandlersChain{idempotencygin.IdempotencyKey(db, sameCustomer, rule), checkPIN(db, respond)}
		}},
		"rule and AbortWithError": {wantStatus: unlimited, handlers: func(db *gorm.DB) gin.HandlersChain {
			return gin.HandlersChain{idempotencygin.IdempotencyKey(db, sameCustomer, rule), checkPIN(db, reportError)}
		}},
		"default rule": {wantStatus: unlimited, handlers: func(db *gorm.DB) gin.HandlersChain {
			return gin.HandlersChain{idempotencygin.IdempotencyKey(db, sameCustomer), checkPIN(db, respond)}
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				db := routersuite.Open(t, idempotency.Config{}, &account{})
				if err := db.Create(&account{}).Error; err != nil {
					t.Fatal(err)
				}
				engine := gin.New()
				engine.Use(test.handlers(db)...)
				engine.POST("/", func(c *gin.Context) { c.JSON(http.StatusCreated, "paid") })

				expectStatusOfPIN(t, engine, "payment", rightPIN, http.StatusCreated)
				denial := http.StatusUnauthorized
				if test.wantStatus == unlimited { // The middleware refuses to discard the count silently.
					denial = http.StatusInternalServerError
				}
				for guess := range maxWrongPINs {
					expectStatusOfPIN(t, engine, fmt.Sprint("guess_", guess), fmt.Sprint("000", guess), denial)
				}
				expectStatusOfPIN(t, engine, "lucky_guess", rightPIN, test.wantStatus)
			})
		})
	}
}

func expectStatusOfPIN(t *testing.T, engine *gin.Engine, key, pin string, want int) {
	t.Helper()
	request := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(fmt.Sprintf(`{"pin":%q}`, pin)))
	request.Header.Set("Idempotency-Key", key)
	response := httptest.NewRecorder()
	engine.ServeHTTP(response, request)
	if response.Code != want {
		t.Errorf("key %q with the PIN %s: got status %d, want %d", key, pin, response.Code, want)
	}
}
