//go:build exhaustive

package adoption

import (
	"database/sql"
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// StoredResponse is a row of the table in which an API without the plugin keeps its responses.
type StoredResponse struct {
	ID     string `gorm:"size:191"`
	Status int
	Body   []byte
}

func TestResponseOfTheOldVersion(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := newDatabase(t)
		requireNoError(t, d.observer.Migrator().CreateTable(&StoredResponse{}))
		rejection := StoredResponse{ID: "key_1", Status: http.StatusConflict, Body: []byte(`"sold out"`)}
		requireNoError(t, d.observer.Create(&rejection).Error)
		gormDB := newApplication(t, d, sql.LevelDefault).gormDB
		resend := func(onDuplicate func(tx *gorm.DB, status int, body []byte) error) (*idempotency.Result, error) {
			return idempotency.Wrap(gormDB).Idempotent("orders", rejection.ID, nil, func(tx *gorm.DB) error {
				var old StoredResponse
				if err := tx.Take(&old, "id = ?", rejection.ID).Error; err != nil {
					return err
				}
				return onDuplicate(tx, old.Status, old.Body)
			})
		}

		_, err := resend(func(*gorm.DB, int, []byte) error { return idempotency.ErrSkip })
		skipped := httptest.NewRecorder()
		webhook.Error(skipped, newOrder(rejection.ID, ""), err)
		if skipped.Code != http.StatusOK || skipped.Body.Len() > 0 {
			t.Errorf("ErrSkip: got %d %s, want an empty 200", skipped.Code, skipped.Body)
		}

		// An error for a different request must leave the key to the original one.
		errDifferent := errors.New("a different request")
		_, err = idempotency.Do(gormDB, "orders", rejection.ID, []byte("different"), func(*gorm.DB) error { return errDifferent })
		if !errors.Is(err, errDifferent) {
			t.Fatalf("a different request: got %v, want %v", err, errDifferent)
		}

		result, err := resend(replay)
		requireNoError(t, err)
		contentType := http.Header(result.Header).Get("Content-Type")
		if result.Status != rejection.Status || contentType != "application/json" || string(result.Body) != string(rejection.Body) {
			t.Errorf("got %d %s %s, want the old version's rejection", result.Status, contentType, result.Body)
		}
	})
}
