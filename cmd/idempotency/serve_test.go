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

// serveProcess is a running serve command.
type serveProcess struct {
	address string

	// stop interrupts the command, and returns its exit status and what it printed after the URL.
	stop func() (status int, stderr string)
}

func startServe(t *testing.T, args ...string) serveProcess {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	t.Cleanup(cancel)
	reader, writer := io.Pipe()
	status := make(chan int, 1)
	go func() {
		status <- run(ctx, append([]string{"serve"}, args...), io.Discard, writer)
		_ = writer.Close()
	}()
	stderr := bufio.NewReader(reader)
	line, _ := stderr.ReadString('\n')
	_, address, found := strings.Cut(line, "http://")
	if !found {
		t.Fatalf("got %q, want a URL", line)
	}
	rest := make(chan string, 1)
	go func() {
		text, _ := io.ReadAll(stderr)
		rest <- string(text)
	}()
	stop := func() (int, string) {
		cancel()
		return <-status, <-rest
	}
	return serveProcess{address: strings.TrimSuffix(address, "/\n"), stop: stop}
}

// search requests the results for evt_1, with the given Host header.
func (s serveProcess) search(t *testing.T, host string) (status int, body string) {
	t.Helper()
	request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+s.address+"/?id=evt_1", nil)
	if err != nil {
		t.Fatal(err)
	}
	request.Host = host
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil {
		t.Fatal(err)
	}
	return response.StatusCode, string(text)
}

// By default the web UI listens only on loopback, and it rejects host names that could be used for DNS rebinding.
func TestServe(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		testsql.Exec(t, dsn, keys(t, "shop", 0))
		server := startServe(t, "--dsn", dsn)
		address := server.address
		if !strings.HasPrefix(address, "127.0.0.1:") {
			t.Errorf("got %q, want a loopback address", address)
		}
		_, port, _ := strings.Cut(address, ":")
		for host, want := range map[string]int{
			address:                          http.StatusOK,
			"localhost:" + port:              http.StatusOK,
			"[::1]":                          http.StatusOK,
			"shop.example":                   http.StatusMisdirectedRequest,
			"127.0.0.1.shop.example:" + port: http.StatusMisdirectedRequest,
		} {
			status, body := server.search(t, host)
			if status != want || strings.Contains(body, "evt_1") != (want == http.StatusOK) {
				t.Errorf("host %s: got status %d, want %d\n%s", host, status, want, body)
			}
		}
		if status, stderr := server.stop(); status != 0 || stderr != "" {
			t.Errorf("got status %d and %q, want 0 and no warnings", status, stderr)
		}
		runSteps(t, dsn, []step{{"", "serve --listen nowhere", 1, "--listen"}})
	})
}

func TestServeExplainsHowToUseAProxy(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		server := startServe(t, "--dsn", testdb.Of(t).DSN(t))
		defer server.stop()
		_, rejection := server.search(t, "shop.example")
		for _, text := range []string{rejection, newServe().Long} {
			for _, want := range []string{"proxy_set_header Host 127.0.0.1", "HTTPS", "package tickets"} {
				if !strings.Contains(text, want) {
					t.Errorf("want %q in\n%s", want, text)
				}
			}
		}
		if status, _ := server.search(t, "127.0.0.1"); status != http.StatusOK {
			t.Errorf("with the recommended Host: got status %d, want 200", status)
		}
	})
}

func TestServeAcceptsABarePort(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		server := startServe(t, "--dsn", testdb.Of(t).DSN(t), "--listen", "0")
		if status, _ := server.stop(); status != 0 || !strings.HasPrefix(server.address, "127.0.0.1:") {
			t.Errorf("got status %d and the address %s, want 0 and a loopback address", status, server.address)
		}
	})
}

// serve starts without the tables, but prints a warning, and the error of each request that fails.
func TestServeWarnsAboutMissingTables(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		for _, test := range []struct {
			drop       string
			wantStatus int
			wantStderr []string
		}{
			{drop: "idempotency_keys_failures", wantStatus: http.StatusOK, wantStderr: []string{"warning: ", "failures"}},
			{drop: "idempotency_keys", wantStatus: http.StatusInternalServerError, wantStderr: []string{"warning: ", "migrat", "web UI: "}},
		} {
			testsql.Exec(t, dsn, "DROP TABLE "+test.drop)
			server := startServe(t, "--dsn", dsn)
			if status, body := server.search(t, server.address); status != test.wantStatus {
				t.Errorf("without %s: got status %d, want %d\n%s", test.drop, status, test.wantStatus, body)
			}
			_, stderr := server.stop()
			for _, want := range test.wantStderr {
				if !strings.Contains(stderr, want) {
					t.Errorf("without %s: want %q in\n%s", test.drop, want, stderr)
				}
			}
		}
	})
}
