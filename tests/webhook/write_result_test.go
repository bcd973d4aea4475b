package webhook_test

import (
	"net/http"
	"net/http/httptest"
	"reflect"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestWriteResultMarksOnlyADuplicate(t *testing.T) {
	t.Parallel()
	cookies := http.Header{"Set-Cookie": {"a=1", "b=2"}, "Content-Type": {"text/csv"}}
	testdb.Each(t, func(t *testing.T) {
		db := idempotency.Wrap(open(t))
		for name, want := range map[string]struct {
			handler func(*gorm.DB) error
			status  int
			header  http.Header
			body    string
		}{
			"no response": {func(*gorm.DB) error { return nil }, 200, http.Header{}, ""},
			"JSON":        {func(tx *gorm.DB) error { return idempotency.Respond(tx, 201, 7) }, 201, http.Header{"Content-Type": {"application/json"}}, "7"},
			"raw":         {func(tx *gorm.DB) error { return idempotency.RespondRaw(tx, 422, cookies, []byte("a,b")) }, 422, cookies.Clone(), "a,b"},
		} {
			for range 2 {
				result, err := db.Idempotent("s", name, nil, want.handler)
				if err != nil {
					t.Fatal(err)
				}
				w := httptest.NewRecorder()
				webhook.WriteResult(w, result)
				if w.Code != want.status || !reflect.DeepEqual(w.Result().Header, want.header) || w.Body.String() != want.body {
					t.Errorf("%s: got %d, %v and %q, want %d, %v and %q", name, w.Code, w.Result().Header, w.Body, want.status, want.header, want.body)
				}
				want.header.Set("Idempotent-Replayed", "true")
			}
		}
	})
}
