package webhook_test

import (
	"context"
	"io"
	"net/http"
	"reflect"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

var guards = map[string]func(*gorm.DB) middleware{"key": byKey, "event": byEvent, "both": byEventThenKey}

func TestResponseOnTheOuterWriterRollsBack(t *testing.T) {
	t.Parallel()
	writeJSON := func(w http.ResponseWriter) {
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(http.StatusInternalServerError)
		_, _ = io.WriteString(w, `{"error":"failed"}`)
	}
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		for name, respond := range map[string]func(outer, w http.ResponseWriter){
			"after reading a header": func(outer, w http.ResponseWriter) {
				_ = w.Header().Get("X-Request-ID")
				writeJSON(outer)
			},
			"after setting a header": func(outer, w http.ResponseWriter) {
				w.Header().Set("X-Request-ID", "1")
				writeJSON(outer)
			},
			"without a body": func(outer, w http.ResponseWriter) {
				outer.Header().Set("Retry-After", "1"+w.Header().Get("X-Request-ID"))
				outer.WriteHeader(http.StatusServiceUnavailable)
			},
		} {
			for guardName, guard := range guards {
				send(http.HandlerFunc(func(outer http.ResponseWriter, r *http.Request) {
					guard(db)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
						db.WithContext(r.Context()).Create(&payment{ID: guardName + " " + name})
						respond(outer, w)
					})).ServeHTTP(outer, r)
				}), http.MethodPost, "/", "", "Idempotency-Key", guardName+name)
			}
		}
		requirePayments(t, db)
	})
}

func TestFirstResponseHasTheHeadersThatAreSetOnCommit(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		serve := func(guard middleware, key string, pick func(outer, w http.ResponseWriter) http.ResponseWriter) *http.Response {
			return send(http.HandlerFunc(func(outer http.ResponseWriter, r *http.Request) {
				outer.Header().Add("Set-Cookie", "csrf=1")
				guard(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					w.Header().Add("Set-Cookie", "theme=dark")
					err := idempotency.OnCommit(r.Context(), func(context.Context) {
						pick(outer, w).Header().Add("Set-Cookie", "session=1")
						pick(outer, w).Header().Set("ETag", "1")
					})
					if err != nil {
						t.Error(err)
					}
					w.WriteHeader(http.StatusCreated)
				})).ServeHTTP(outer, r)
			}), http.MethodPost, "/", "", "Idempotency-Key", key).Result()
		}
		outer := func(outer, _ http.ResponseWriter) http.ResponseWriter { return outer }
		own := func(_, w http.ResponseWriter) http.ResponseWriter { return w }
		want := serve(func(next http.Handler) http.Handler { return next }, "", outer)
		for name, got := range map[string]*http.Response{
			"key, outer writer":   serve(byKey(db), "1", outer),
			"key, own writer":     serve(byKey(db), "2", own),
			"event, outer writer": serve(byEvent(db), "3", outer),
			"both, outer writer":  serve(byEventThenKey(db), "4", outer),
		} {
			if !reflect.DeepEqual(got.Header, want.Header) {
				t.Errorf("%s: got %v, want %v", name, got.Header, want.Header)
			}
		}
	})
}
