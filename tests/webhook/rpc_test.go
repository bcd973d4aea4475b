package webhook_test

import (
	"compress/gzip"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func frame(flags byte, content string) string {
	return string(binary.BigEndian.AppendUint32([]byte{flags}, uint32(len(content)))) + content
}

func gzipped(content string) string {
	var compressed strings.Builder
	writer := gzip.NewWriter(&compressed)
	fmt.Fprint(writer, content)
	_ = writer.Close()
	return compressed.String()
}

func TestOnlySuccessfulRPCsCommit(t *testing.T) {
	t.Parallel()
	message := frame(0, "\ngrpc-status: 0\r\n")
	text := func(chunk string) string { return base64.StdEncoding.EncodeToString([]byte(chunk)) }
	connectEnd := map[string]string{"0": `{"metadata":{"error":["1"]}}`, "14": `{"error":{"code":"unavailable"}}`}
	responses := map[string]func(w http.ResponseWriter, code string){
		"grpc": func(w http.ResponseWriter, code string) {
			w.Header().Set("Trailer", "Grpc-Status")
			fmt.Fprint(w, message)
			w.Header().Set("Grpc-Status", code)
		},
		"grpc+undeclared": func(w http.ResponseWriter, code string) {
			fmt.Fprint(w, message)
			w.Header().Set(http.TrailerPrefix+"grpc-status", code)
		},
		"grpc-web+headers": func(w http.ResponseWriter, code string) { w.Header().Set("Grpc-Status", code) },
		"grpc-web": func(w http.ResponseWriter, code string) {
			fmt.Fprint(w, message, frame(0x80, "a: b\r\nGrpc-Status: "+code+"\r\n"))
		},
		"grpc-web+gzip": func(w http.ResponseWriter, code string) {
			fmt.Fprint(w, message, frame(0x81, gzipped("grpc-status:"+code)))
		},
		"grpc-web-text": func(w http.ResponseWriter, code string) {
			fmt.Fprint(w, text(message), text(frame(0x80, "grpc-status:"+code)))
		},
		"connect+json": func(w http.ResponseWriter, code string) { fmt.Fprint(w, message, frame(2, connectEnd[code])) },
		"connect+encoded": func(w http.ResponseWriter, code string) {
			w.Header().Set("Content-Encoding", "gzip")
			fmt.Fprint(w, gzipped(message+frame(2, connectEnd[code])))
		},
	}
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		once := webhook.IdempotencyKey(db, sameOwner, webhook.CommitIf(unlessFail))
		for kind, respond := range responses {
			call := func(handler http.Handler) string {
				w := send(handler, http.MethodPost, "/", "", "Idempotency-Key", kind, "Content-Type", "application/"+kind)
				response := w.Result()
				defer response.Body.Close()
				return fmt.Sprint(w.Code, w.Body, response.Header["Grpc-Status"], response.Trailer)
			}
			for i, code := range []string{"14", "0", "0"} {
				want := call(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { respond(w, code) }))
				got := call(once(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					db.WithContext(r.Context()).Create(&payment{ID: fmt.Sprint(i)})
					respond(w, code)
				})))
				if got != want {
					t.Errorf("%s, call %d: got %q, want %q", kind, i, got, want)
				}
			}
			requirePayments(t, db, "1")
			db.Exec("DELETE FROM payments")
		}
	})
}

func TestRPCsWithoutAStatusRollBack(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		for i, c := range []struct {
			kind, body   string
			status, want int
		}{
			{kind: "grpc", body: frame(0, "message"), status: 200, want: 500},
			{kind: "grpc", body: "bad gateway", status: 502, want: 502},
			{kind: "grpc", body: "not found", status: 404, want: 500},
			{kind: "grpc-web", body: frame(0x80, "grpc-status: 0")[:9], status: 200, want: 500},
			{kind: "grpc-web", body: frame(0x81, "unknown compression"), status: 200, want: 500},
			{kind: "grpc-web-text", body: "not base64", status: 200, want: 500},
			{kind: "connect+proto", body: frame(0, "{}"), status: 200, want: 500},
		} {
			handler := webhook.IdempotencyKey(db, sameOwner)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				db.WithContext(r.Context()).Create(&payment{ID: fmt.Sprint(i)})
				w.WriteHeader(c.status)
				fmt.Fprint(w, c.body)
			}))
			w := send(handler, http.MethodPost, "/", "", "Idempotency-Key", fmt.Sprint(i), "Content-Type", "application/"+c.kind)
			if w.Code != c.want {
				t.Errorf("%s %q: got status %d, want %d", c.kind, c.body, w.Code, c.want)
			}
		}
		requirePayments(t, db)
	})
}
