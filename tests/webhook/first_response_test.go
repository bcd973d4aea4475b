package webhook_test

import (
	"net/http"
	"reflect"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// withOuterWriter serves a handler that also has the writer from before guard, as a session library does.
func withOuterWriter(guard middleware, handle func(outer, w http.ResponseWriter)) http.HandlerFunc {
	return func(outer http.ResponseWriter, r *http.Request) {
		outer.Header().Add("Set-Cookie", "csrf=1")
		outer.Header().Set("Cache-Control", "public")
		guard(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { handle(outer, w) })).ServeHTTP(outer, r)
	}
}

func TestFirstResponseHasTheHeadersOfTheOuterWriter(t *testing.T) {
	t.Parallel()
	unprotected := func(next http.Handler) http.Handler { return next }
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		for name, handle := range map[string]func(outer, w http.ResponseWriter){
			"only a cookie": func(outer, _ http.ResponseWriter) { outer.Header().Add("Set-Cookie", "session=1") },
			"only a session": func(outer, _ http.ResponseWriter) {
				outer.Header().Add("Set-Cookie", "session=1")
				outer.Header().Add("Vary", "Cookie")
				outer.Header().Add("Cache-Control", `no-cache="Set-Cookie"`)
			},
			"only headers": func(outer, w http.ResponseWriter) {
				w.Header().Set("Content-Type", "text/plain; charset=utf-8")
				w.Header().Set("X-Content-Type-Options", "nosniff")
				w.Header().Set("Vary", "Accept")
				outer.Header().Add("Vary", "Cookie")
				outer.Header().Set("X-Request-ID", "1")
			},
			"deleted": func(outer, w http.ResponseWriter) {
				outer.Header().Set("ETag", "1")
				w.Header().Set("Location", w.Header().Get("ETag"))
				outer.Header().Del("ETag")
				w.WriteHeader(http.StatusCreated)
			},
			"cookies in order": func(outer, w http.ResponseWriter) {
				outer.Header().Add("Set-Cookie", "session=1")
				w.Header().Add("Set-Cookie", "theme=dark")
				outer.Header().Add("Set-Cookie", "session=2")
				w.WriteHeader(http.StatusCreated)
			},
			"replaced": func(outer, w http.ResponseWriter) {
				w.Header().Set("ETag", "1")
				outer.Header().Set("ETag", "2")
				outer.Header().Set("Cache-Control", "private")
				w.WriteHeader(http.StatusCreated)
			},
			"too late": func(outer, w http.ResponseWriter) {
				w.WriteHeader(http.StatusCreated)
				outer.Header().Set("ETag", "1")
			},
			"rolled back": func(outer, w http.ResponseWriter) {
				outer.Header().Add("Set-Cookie", "session=")
				w.WriteHeader(http.StatusUnauthorized)
			},
		} {
			want := send(withOuterWriter(unprotected, handle), http.MethodPost, "/", "").Result()
			for guardName, guard := range guards {
				handler := withOuterWriter(guard(db), handle)
				got := send(handler, http.MethodPost, "/", "", "Idempotency-Key", guardName+name).Result()
				if got.StatusCode != want.StatusCode || !reflect.DeepEqual(got.Header, want.Header) {
					t.Errorf("%s, %s: got %d %v, want %d %v", guardName, name, got.StatusCode, got.Header, want.StatusCode, want.Header)
				}
				retry := send(handler, http.MethodPost, "/", "", "Idempotency-Key", guardName+name).Result()
				if retry.Header.Get("Idempotent-Replayed") != "" && len(retry.Cookies()) != 1 {
					t.Errorf("%s, %s: the replay has the cookies %v, want only csrf", guardName, name, retry.Cookies())
				}
			}
		}
	})
}

func TestDiscardedResponseLeavesNoHeaders(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openWith(t, idempotency.Config{MaxResponseBytes: 100})
		w := sendKey(t.Context(), withOuterWriter(byKey(db), func(outer, w http.ResponseWriter) {
			outer.Header().Add("Set-Cookie", "session=1")
			outer.Header().Set("Location", "/orders/1")
			w.Header().Set("ETag", "1")
			_, _ = w.Write(make([]byte, 101))
		}))
		cookies := w.Header().Values("Set-Cookie")
		if w.Code != http.StatusInternalServerError || len(cookies) != 1 || w.Header().Get("Location")+w.Header().Get("ETag") != "" {
			t.Errorf("got %d %v, want 500 without the handler's headers", w.Code, w.Header())
		}
	})
}

func TestResponseThatIsNotStoredIsSentWhole(t *testing.T) {
	t.Parallel()
	page := strings.Repeat("error\n", 100)
	testdb.Each(t, func(t *testing.T) {
		db := openWith(t, idempotency.Config{MaxResponseBytes: 100})
		for status, isStored := range map[int]bool{503: false, 403: false, 404: true} {
			w := sendKey(t.Context(), byKey(db)(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				w.WriteHeader(status)
				for line := range strings.Lines(page) {
					_, _ = w.Write([]byte(line))
				}
			})))
			whole := w.Code == status && w.Body.String() == page
			rejected := w.Code == http.StatusInternalServerError && strings.Contains(w.Body.String(), "too large to store")
			if isStored && !rejected || !isStored && !whole {
				t.Errorf("status %d: got %d with %d of %d bytes", status, w.Code, w.Body.Len(), len(page))
			}
		}
	})
}
