package webhook_test

import (
	"context"
	"errors"
	"io"
	"mime/multipart"
	"net/http"
	"os"
	"reflect"
	"sync"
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
		var observed error
		db := openWith(t, idempotency.Config{Observe: func(_ context.Context, o idempotency.Observation) { observed = o.Err }})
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
				var explained interface{ Reason() string }
				if !errors.As(observed, &explained) {
					t.Errorf("%s, %s: got error %v, want one with a reason for the list of failed events", name, guardName, observed)
				}
			}
		}
		requirePayments(t, db)
	})
}

func TestFirstResponseHasTheHeadersThatAreSetOnCommit(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		serve := func(guard middleware, key string) *http.Response {
			return send(http.HandlerFunc(func(outer http.ResponseWriter, r *http.Request) {
				outer.Header().Add("Set-Cookie", "csrf=1")
				guard(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					w.Header().Add("Set-Cookie", "theme=dark")
					err := idempotency.OnCommit(r.Context(), func(context.Context) {
						outer.Header().Add("Set-Cookie", "session=1")
						outer.Header().Set("ETag", "1")
					})
					if err != nil {
						t.Error(err)
					}
					w.WriteHeader(http.StatusCreated)
				})).ServeHTTP(outer, r)
			}), http.MethodPost, "/", "", "Idempotency-Key", key).Result()
		}
		want := serve(func(next http.Handler) http.Handler { return next }, "")
		for name, guard := range guards {
			if got := serve(guard(db), name); !reflect.DeepEqual(got.Header, want.Header) {
				t.Errorf("%s: got %v, want %v", name, got.Header, want.Header)
			}
		}
	})
}

// A goroutine that outlives its handler may use the handler's writer at any time. Reading its headers would be a data race.
func TestHandlersWriterIsIgnoredAfterItReturns(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		for name, guard := range guards {
			var late sync.WaitGroup
			response := send(guard(db)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				kept := w.Header()
				committed := make(chan struct{})
				written := make(chan struct{})
				late.Go(func() {
					<-committed
					w.Header().Set("X-Late", "1")
					kept.Set("X-Kept", "1")
					close(written)
					kept.Set("X-Racing", "1")
				})
				err := idempotency.OnCommit(r.Context(), func(context.Context) {
					close(committed)
					<-written
				})
				if err != nil {
					t.Error(err)
					close(committed)
				}
				w.WriteHeader(http.StatusCreated)
			})), http.MethodPost, "/", "", "Idempotency-Key", name).Result()
			late.Wait()
			if response.StatusCode != http.StatusCreated || len(response.Header) > 0 {
				t.Errorf("%s: got status %d with headers %v, want 201 without headers", name, response.StatusCode, response.Header)
			}
		}
	})
}

func TestUploadsLastUntilTheResponse(t *testing.T) {
	t.Parallel()
	const form = "--a\r\nContent-Disposition: form-data; name=f; filename=f\r\n\r\ntext\r\n--a--\r\n"
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		for name, guard := range guards {
			var upload *multipart.FileHeader
			openUpload := func() error {
				file, err := upload.Open()
				if err != nil {
					return err
				}
				return file.Close()
			}
			onCommit := errors.New("the function did not run")
			send(guard(db)(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
				if err := r.ParseMultipartForm(0); err != nil {
					t.Fatal(err)
				}
				upload = r.MultipartForm.File["f"][0]
				if err := idempotency.OnCommit(r.Context(), func(context.Context) { onCommit = openUpload() }); err != nil {
					t.Error(err)
				}
			})), http.MethodPost, "/", form, "Idempotency-Key", name, "Content-Type", "multipart/form-data; boundary=a")
			if onCommit != nil {
				t.Errorf("%s: open on commit: %v", name, onCommit)
			}
			if err := openUpload(); !errors.Is(err, os.ErrNotExist) {
				t.Errorf("%s: open after the response: got error %v, want os.ErrNotExist", name, err)
			}
		}
	})
}
