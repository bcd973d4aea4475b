package webhook_test

import (
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/url"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// zipped answers in gzip, as a router's middleware does.
type zipped struct {
	http.ResponseWriter

	to *gzip.Writer // nil before the answer has begun
}

func (z *zipped) Write(text []byte) (int, error) {
	z.WriteHeader(http.StatusOK)
	return z.to.Write(text)
}

func (z *zipped) WriteHeader(status int) {
	if z.to != nil {
		return
	}
	if z.Header().Get("Content-Type") == "" {
		z.Header().Set("Content-Type", "text/plain")
	}
	z.Header().Del("Content-Length")
	z.Header().Set("Content-Encoding", "gzip")
	z.ResponseWriter.WriteHeader(status)
	z.to = gzip.NewWriter(z.ResponseWriter)
}

func (z *zipped) Close() {
	if z.to != nil {
		_ = z.to.Close()
	}
}

// answers are what handlers do to their http.ResponseWriter.
var answers = map[string]http.HandlerFunc{
	"text":       func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "<p>sold</p>") },
	"large text": func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, strings.Repeat("sold", 5000)) },
	"a length": func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Length", "20000")
		fmt.Fprint(w, strings.Repeat("sold", 5000))
	},
	"flushed": func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/plain")
		w.WriteHeader(http.StatusAccepted)
		_ = http.NewResponseController(w).Flush()
		fmt.Fprint(w, "sold")
	},
	"201": func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Location", "/orders/1")
		w.WriteHeader(http.StatusCreated)
	},
	"204": func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusNoContent)
		fmt.Fprint(w, "not sent")
	},
	"303": func(w http.ResponseWriter, r *http.Request) { http.Redirect(w, r, "/orders/1", http.StatusSeeOther) },
	"304": func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("ETag", `"1"`)
		w.WriteHeader(http.StatusNotModified)
	},
	"404":     http.NotFound,
	"io.Copy": func(w http.ResponseWriter, r *http.Request) { _, _ = io.Copy(w, r.Body) },
	"http.ServeContent": func(w http.ResponseWriter, r *http.Request) {
		http.ServeContent(w, r, "a.txt", time.Unix(1e9, 0), strings.NewReader("sold"))
	},
	"http.TimeoutHandler": http.TimeoutHandler(header(func(h http.Header) { h.Set("X-Name", "a") }), time.Minute, "").ServeHTTP,
	"http.CloseNotifier": func(w http.ResponseWriter, _ *http.Request) {
		_ = w.(http.CloseNotifier).CloseNotify() //nolint:staticcheck // gin's Stream asks for it
		fmt.Fprint(w, "sold")
	},
	"http.NewResponseController": func(w http.ResponseWriter, _ *http.Request) {
		c, later := http.NewResponseController(w), time.Now().Add(time.Minute)
		fmt.Fprint(w, errors.Join(c.SetReadDeadline(later), c.SetWriteDeadline(later)))
	},
	"no type":          header(func(h http.Header) { h["Content-Type"] = nil }),
	"a deleted header": header(func(h http.Header) { h.Del("X-Outer") }),
	"several values": header(func(h http.Header) {
		h["Link"] = []string{"<a>", "<b>"}
		h.Add("Vary", "Accept")
		h.Add("X-Outer", "more")
	}),
	"a wrong name":   header(func(h http.Header) { h["X Name"] = []string{"a"} }),
	"an empty value": header(func(h http.Header) { h.Set("X-Name", "") }),
	"UTF-8":          header(func(h http.Header) { h.Set("X-Name", "café\tau lait") }),
	"a cookie":       header(func(h http.Header) { h.Add("Set-Cookie", "mine=1") }),
	"a last answer":  header(func(h http.Header) { h.Set("Connection", "close") }),
	"trailers": func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Trailer", "Grpc-Status, X-Sum")
		fmt.Fprint(w, "sold")
		w.Header().Set("Grpc-Status", "0")
		w.Header().Set("X-Sum", "4")
	},
	"trailers without notice": func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, strings.Repeat("sold", 5000))
		w.Header().Set(http.TrailerPrefix+"X-Sum", "4")
	},
}

// header is a handler that sets headers and answers a text.
func header(set func(http.Header)) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		set(w.Header())
		fmt.Fprint(w, "sold")
	}
}

// Clients get what they would without the middleware, at first and when they ask again. Only the handler's own cookies
// are not given twice.
func TestAnswersArriveAsWithoutTheMiddleware(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		once := webhook.IdempotencyKey(db, func(*http.Request) string { return "me" })
		outside := map[string]func(http.Handler) http.Handler{
			"nothing": func(next http.Handler) http.Handler { return next },
			"gzip": func(next http.Handler) http.Handler {
				return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					z := &zipped{ResponseWriter: w}
					defer z.Close()
					next.ServeHTTP(z, r)
				})
			},
			"http.TimeoutHandler": func(next http.Handler) http.Handler { return http.TimeoutHandler(next, time.Minute, "") },
		}
		mux := http.NewServeMux()
		for what, handle := range answers {
			for around, outer := range outside {
				for path, next := range map[string]http.Handler{"/plain": handle, "/once": once(handle)} {
					mux.HandleFunc(path+"/"+url.PathEscape(what)+"/"+around, func(w http.ResponseWriter, r *http.Request) {
						w.Header().Set("Set-Cookie", "session=1")
						w.Header().Set("Vary", "Origin")
						w.Header().Set("X-Outer", "here")
						outer(next).ServeHTTP(w, r)
					})
				}
			}
		}
		for _, protocol := range []string{"HTTP/1.1", "HTTP/2.0"} {
			server := httptest.NewUnstartedServer(mux)
			server.Config.ErrorLog = log.New(io.Discard, "", 0)
			server.EnableHTTP2 = protocol == "HTTP/2.0"
			server.StartTLS()
			defer server.Close()
			client := server.Client()
			client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
			ask := func(path string) *http.Response {
				r, _ := http.NewRequest(http.MethodPost, server.URL+path, strings.NewReader("a body"))
				r.Header.Set("Idempotency-Key", protocol)
				answer, err := client.Do(r)
				if err != nil {
					t.Fatal(path, err)
				}
				defer answer.Body.Close()
				body, err := io.ReadAll(answer.Body)
				if err != nil {
					t.Error(path, err)
				}
				answer.Header.Del("Date")
				answer.Header.Set("Body", string(body))
				if strings.Contains(path, "flushed") { // the middleware knows the length, since it sends nothing earlier
					answer.ContentLength, answer.TransferEncoding = 0, nil
					answer.Header.Del("Content-Length")
				}
				answer.Request, answer.TLS, answer.Body = nil, nil, nil
				answer.Close = false // is about one connection
				return answer
			}
			for what := range answers {
				for around := range outside {
					if around != "nothing" && (what == "trailers without notice" || what == "http.CloseNotifier") {
						continue // these do not work there without the middleware
					}
					path := "/" + url.PathEscape(what) + "/" + around
					want := ask("/plain" + path)
					for _, replayed := range []bool{false, true} {
						if replayed {
							want.Header.Set("Idempotent-Replayed", "true")
							want.Header.Set("Set-Cookie", "session=1")
						}
						if got := ask("/once" + path); !reflect.DeepEqual(got, want) {
							t.Errorf("%s %s, replayed %v:\n%.500q\nand without the middleware\n%.500q", protocol, path, replayed, fmt.Sprint(got), fmt.Sprint(want))
						}
					}
				}
			}
		}
	})
}

// What net/http sends by one protocol alone, or sends and no client reads, arrives by both.
func TestHeadersAreMended(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		for value, want := range map[string]string{
			" two\r\nlines ": "two  lines", "a NUL\x00": "a NUL", "caf\xe9": "café",
		} {
			handler := webhook.IdempotencyKey(db, func(*http.Request) string { return "me" })(header(func(h http.Header) { h.Set("X-Name", value) }))
			for range 2 {
				r := httptest.NewRequest(http.MethodPost, "/", http.NoBody)
				r.Header.Set("Idempotency-Key", want)
				w := httptest.NewRecorder()
				handler.ServeHTTP(w, r)
				if got := w.Header().Get("X-Name"); w.Code != http.StatusOK || got != want {
					t.Errorf("%q arrives as %q: %d %s", value, got, w.Code, w.Body)
				}
			}
		}
	})
}
