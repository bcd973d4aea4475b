package main

import (
	"bufio"
	"context"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// By default the web UI listens only on loopback, and it rejects host names that could be used for DNS rebinding.
func TestServe(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		testsql.Exec(t, dsn, keys(t, "shop", 0))
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		messages, out := io.Pipe()
		ended := make(chan int, 1)
		go func() { ended <- run(ctx, []string{"serve", "--dsn", dsn}, io.Discard, out) }()
		line, err := bufio.NewReader(messages).ReadString('\n')
		if err != nil {
			t.Fatal(err)
		}
		_, address, _ := strings.Cut(strings.TrimSpace(line), "http://")
		address = strings.TrimSuffix(address, "/")
		if !strings.HasPrefix(address, "127.0.0.1:") {
			t.Errorf("got %q, want a loopback address", line)
		}
		_, port, _ := strings.Cut(address, ":")
		for host, status := range map[string]int{
			address: http.StatusOK, "localhost:" + port: http.StatusOK, "[::1]": http.StatusOK,
			"shop.example": http.StatusMisdirectedRequest, "127.0.0.1.shop.example:" + port: http.StatusMisdirectedRequest,
		} {
			request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address+"/?id=evt_1", nil)
			if err != nil {
				t.Fatal(err)
			}
			request.Host = host
			resp, err := http.DefaultClient.Do(request)
			if err != nil {
				t.Fatal(err)
			}
			body, _ := io.ReadAll(resp.Body)
			resp.Body.Close()
			if resp.StatusCode != status || strings.Contains(string(body), "evt_1") != (status == http.StatusOK) {
				t.Errorf("host %s: got status %d, want %d\n%s", host, resp.StatusCode, status, body)
			}
		}
		cancel()
		if status := <-ended; status != 0 {
			t.Errorf("got status %d, want 0", status)
		}
		runSteps(t, dsn, []step{{"", "serve --listen nowhere", 1, "--listen"}})
	})
}
