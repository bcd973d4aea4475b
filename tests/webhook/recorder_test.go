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

// gzipWriter compresses a response with gzip, like a router's compression middleware.
type gzipWriter struct {
	http.ResponseWriter

	// compressor is nil until the response starts.
	compressor *gzip.Writer
}

func (z *gzipWriter) Write(text []byte) (int, error) {
	z.WriteHeader(http.StatusOK)
	return z.compressor.Write(text)
}

func (z *gzipWriter) WriteHeader(status int) {
	if z.compressor != nil {
		return
	}
	if z.Header().Get("Content-Type") == "" {
		z.Header().Set("Content-Type", "text/plain")
	}
	z.Header().Del("Content-Length")
	z.Header().Set("Content-Encoding", "gzip")
	z.ResponseWriter.WriteHeader(status)
	z.compressor = gzip.NewWriter(z.ResponseWriter)
}

func (z *gzipWriter) Close() {
	if z.compressor != nil {
		_ = z.compressor.Close()
	}
}

// responders are handlers that use their http.ResponseWriter in different ways.
var responders = map[string]http.HandlerFunc{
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
	"http.TimeoutHandler": http.TimeoutHandler(withHeaders(func(h http.Header) { h.Set("X-Name", "a") }), time.Minute, "").ServeHTTP,
	"http.CloseNotifier": func(w http.ResponseWriter, _ *http.Request) {
		_ = w.(http.CloseNotifier).CloseNotify() //nolint:staticcheck // gin's Stream calls it.
		fmt.Fprint(w, "sold")
	},
	"http.NewResponseController": func(w http.ResponseWriter, _ *http.Request) {
		c := http.NewResponseController(w)
		later := time.Now().Add(time.Minute)
		fmt.Fprint(w, errors.Join(c.SetReadDeadline(later), c.SetWriteDeadline(later)))
	},
	"no type":          withHeaders(func(h http.Header) { h["Content-Type"] = nil }),
	"a deleted header": withHeaders(func(h http.Header) { h.Del("X-Outer") }),
	"several values": withHeaders(func(h http.Header) {
		h["Link"] = []string{"<a>", "<b>"}
		h.Add("Vary", "Accept")
		h.Add("X-Outer", "more")
	}),
	"an invalid name":     withHeaders(func(h http.Header) { h["X Name"] = []string{"a"} }),
	"an empty value":      withHeaders(func(h http.Header) { h.Set("X-Name", "") }),
	"UTF-8":               withHeaders(func(h http.Header) { h.Set("X-Name", "café\tau lait") }),
	"a cookie":            withHeaders(func(h http.Header) { h.Add("Set-Cookie", "mine=1") }),
	"a closed connection": withHeaders(func(h http.Header) { h.Set("Connection", "close") }),
	"trailers": func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Trailer", "Grpc-Status, X-Sum")
		fmt.Fprint(w, "sold")
		w.Header().Set("Grpc-Status", "0")
		w.Header().Set("X-Sum", "4")
	},
	"undeclared trailers": func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, strings.Repeat("sold", 5000))
		w.Header().Set(http.TrailerPrefix+"X-Sum", "4")
	},
}

// withHeaders returns a handler that sets headers and writes a short body.
func withHeaders(set func(http.Header)) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		set(w.Header())
		fmt.Fprint(w, "sold")
	}
}

// The first response and its replay are what the client would get without the middleware. The only exception is that
// the handler's own cookies are not replayed.
func TestMiddlewarePreservesResponses(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		once := webhook.IdempotencyKey(db, sameOwner)
		outerMiddleware := map[string]func(http.Handler) http.Handler{
			"nothing": func(next http.Handler) http.Handler { return next },
			"gzip": func(next http.Handler) http.Handler {
				return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					z := &gzipWriter{ResponseWriter: w}
					defer z.Close()
					next.ServeHTTP(z, r)
				})
			},
			"http.TimeoutHandler": func(next http.Handler) http.Handler { return http.TimeoutHandler(next, time.Minute, "") },
		}
		mux := http.NewServeMux()
		for name, handle := range responders {
			for outerName, outer := range outerMiddleware {
				for path, next := range map[string]http.Handler{"/plain": handle, "/once": once(handle)} {
					mux.HandleFunc(path+"/"+url.PathEscape(name)+"/"+outerName, func(w http.ResponseWriter, r *http.Request) {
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
			post := func(path string) *http.Response {
				r, _ := http.NewRequest(http.MethodPost, server.URL+path, strings.NewReader("a body"))
				r.Header.Set("Idempotency-Key", protocol)
				response, err := client.Do(r)
				if err != nil {
					t.Fatal(path, err)
				}
				defer response.Body.Close()
				body, err := io.ReadAll(response.Body)
				if err != nil {
					t.Error(path, err)
				}
				response.Header.Del("Date")
				response.Header.Set("Body", string(body))
				if strings.Contains(path, "flushed") { // The middleware knows the length, because it buffers the response.
					response.ContentLength = 0
					response.TransferEncoding = nil
					response.Header.Del("Content-Length")
				}
				response.Request = nil
				response.TLS = nil
				response.Body = nil
				response.Close = false // This is specific to one connection.
				return response
			}
			for name := range responders {
				for outerName := range outerMiddleware {
					needsServerWriter := name == "undeclared trailers" || name == "http.CloseNotifier"
					if needsServerWriter && outerName != "nothing" {
						continue // These combinations do not work without the middleware either.
					}
					path := "/" + url.PathEscape(name) + "/" + outerName
					want := post("/plain" + path)
					for _, replayed := range []bool{false, true} {
						if replayed {
							want.Header.Set("Idempotent-Replayed", "true")
							want.Header.Set("Set-Cookie", "session=1")
						}
						got := post("/once" + path)
						if !reflect.DeepEqual(got, want) {
							t.Errorf("%s %s, replayed=%v:\ngot  %.500q\nwant %.500q", protocol, path, replayed, fmt.Sprint(got), fmt.Sprint(want))
						}
					}
				}
			}
		}
	})
}

// A header value that net/http would send over only one protocol, or that clients cannot parse, is made valid for both.
func TestHeadersAreSanitized(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		for value, want := range map[string]string{
			" two\r\nlines ": "two  lines", "a NUL\x00": "a NUL", "caf\xe9": "café",
		} {
			handler := webhook.IdempotencyKey(db, sameOwner)(withHeaders(func(h http.Header) { h.Set("X-Name", value) }))
			for range 2 {
				r := httptest.NewRequest(http.MethodPost, "/", http.NoBody)
				r.Header.Set("Idempotency-Key", want)
				w := httptest.NewRecorder()
				handler.ServeHTTP(w, r)
				got := w.Header().Get("X-Name")
				if w.Code != http.StatusOK || got != want {
					t.Errorf("%q: got %d %s with header %q, want 200 with %q", value, w.Code, w.Body, got, want)
				}
			}
		}
	})
}
