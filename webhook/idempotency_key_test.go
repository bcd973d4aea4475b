package webhook_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// What is one request to its client takes effect once, however the key and the body are written.
func TestOneRequestInTwoSpellings(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		config := idempotency.Config{Sources: map[string]idempotency.SourceConfig{"http": {Digest: idempotency.JSONDigest()}}}
		type request struct{ key, query, kind, body string }
		form := func(boundary, value string) request {
			return request{"1", "", "multipart/form-data; boundary=" + boundary,
				"--" + boundary + "\r\nContent-Disposition: form-data; name=a\r\n\r\n" + value + "\r\n--" + boundary + "--\r\n"}
		}
		for name, c := range map[string]struct {
			config        idempotency.Config
			first, second request
			status        int // of the second one; 200: a replay
			runs          int
		}{
			"in quotation marks":        {first: request{key: `"1"`}, second: request{key: "1"}, status: 200, runs: 1},
			"with a parameter":          {first: request{key: "1"}, second: request{key: `"1";a=b`}, status: 200, runs: 1},
			"doubled by a proxy":        {first: request{key: "1, 1"}, second: request{key: "1"}, status: 200, runs: 1},
			"quoted and doubled":        {first: request{key: `"1","1"`}, second: request{key: "1"}, status: 200, runs: 1},
			"a key with a comma":        {first: request{key: "1, 2"}, second: request{key: "1"}, status: 200, runs: 2},
			"with a comma, doubled":     {first: request{key: `"1,2", "1,2"`}, second: request{key: "1,2"}, status: 200, runs: 1},
			"quoted with escapes":       {first: request{key: `"a\\b\"c"`}, second: request{key: `a\b"c`}, status: 200, runs: 1},
			"a boundary in a value":     {first: form("a1", "a1"), second: form("b2", "a1"), status: 200, runs: 1},
			"values that differ by it":  {first: form("00", "1"), second: form("00", "100"), status: 422, runs: 1},
			"a form with its boundary":  {first: form("a1", "x"), second: form("b2", "x"), status: 200, runs: 1},
			"another form":              {first: form("a1", "x"), second: form("b2", "y"), status: 422, runs: 1},
			"a form, and then none":     {first: form("a1", "x"), second: request{key: "1", body: "x"}, status: 422, runs: 1},
			"another query":             {first: request{"1", "a=1", "", ""}, second: request{"1", "a=2", "", ""}, status: 422, runs: 1},
			"JSON that is written anew": {config, request{"1", "a=1", "", `{"a":1,"b":2}`}, request{"1", "a=1", "", `{"b": 2, "a": 1}`}, 200, 1},
			"other JSON":                {config, request{"1", "a=1", "", `{"a":1}`}, request{"1", "a=1", "", `{"a":2}`}, 422, 1},
			"JSON and another query":    {config, request{"1", "a=1", "", `{"a":1}`}, request{"1", "", "", `{"a":1}`}, 422, 1},
		} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				db := openWith(t, c.config)
				runs := 0
				handler := webhook.IdempotencyKey(db, func(*http.Request) string { return "me" })(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
					runs++
					fmt.Fprint(w, "done")
				}))
				for i, r := range []request{c.first, c.second} {
					asked := httptest.NewRequest(http.MethodPost, "/?"+r.query, strings.NewReader(r.body))
					asked.Header.Set("Idempotency-Key", r.key)
					asked.Header.Set("Content-Type", r.kind)
					w := httptest.NewRecorder()
					handler.ServeHTTP(w, asked)
					if want := []int{200, c.status}[i]; w.Code != want {
						t.Errorf("request %d: %d %s", i, w.Code, w.Body)
					}
				}
				if runs != c.runs {
					t.Errorf("%d runs", runs)
				}
			})
		}
	})
}

// A version that kept the quotation marks has stored a request. It does not take effect again.
func TestKeysOfAnEarlierVersionCount(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		for _, body := range []string{"first", "second"} {
			_, err := idempotency.Do(db, "http", `POST / "me" "`+body+`"`, []byte("\n"+body), func(tx *gorm.DB) error { return idempotency.Respond(tx, 201, body) })
			if err != nil {
				t.Fatal(err)
			}
		}
		handler := webhook.IdempotencyKey(db, func(*http.Request) string { return "me" })(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { t.Error("it runs") }))
		for range 2 {
			r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader("second"))
			r.Header.Set("Idempotency-Key", `"second"`)
			w := httptest.NewRecorder()
			handler.ServeHTTP(w, r)
			if w.Code != 201 || w.Body.String() != `"second"` || w.Header().Get("Idempotent-Replayed") != "true" {
				t.Errorf("%d %v %s", w.Code, w.Header(), w.Body)
			}
		}

		// Nor with another body, such as a form with a new boundary.
		r, w := httptest.NewRequest(http.MethodPost, "/", strings.NewReader("another")), httptest.NewRecorder()
		r.Header.Set("Idempotency-Key", `"first"`)
		if handler.ServeHTTP(w, r); w.Code != http.StatusUnprocessableEntity {
			t.Errorf("another body: %d %s", w.Code, w.Body)
		}
	})
}

// A request is compared by the digest that it was stored with, also once the configuration has another one.
func TestAnotherDigestForRequests(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dialector := open(t).Dialector
		for i, digest := range []idempotency.Digest{idempotency.JSONDigest("/time"), idempotency.SHA256()} {
			config := idempotency.Config{Sources: map[string]idempotency.SourceConfig{"http": {Digest: digest}}}
			db, err := gorm.Open(dialector, &gorm.Config{Plugins: map[string]gorm.Plugin{"idempotency": idempotency.New(config)}})
			if err != nil {
				t.Fatal(err)
			}
			handler := webhook.IdempotencyKey(db, func(*http.Request) string { return "me" })(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
			for body, status := range map[string]int{fmt.Sprintf(`{"time":%d,"amount":1}`, i): 200, `{"amount":2}`: 422} {
				if i == 0 && status == 422 {
					continue // the first request may have any body
				}
				r := httptest.NewRequest(http.MethodPost, "/pay", strings.NewReader(body))
				r.Header.Set("Idempotency-Key", "k")
				w := httptest.NewRecorder()
				handler.ServeHTTP(w, r)
				if w.Code != status {
					t.Errorf("configuration %d, %s: %d %s", i, body, w.Code, w.Body)
				}
			}
		}
	})
}
