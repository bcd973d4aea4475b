package install

import (
	"context"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"time"
)

// documentedAddress is the address on which the programs in the router READMEs listen.
const documentedAddress = "localhost:8080"

// runTimeout limits how long a program may run.
const runTimeout = 2 * time.Minute

// build compiles a program in the user's module, and returns the executable.
func build(user shell, program string) string {
	user.write("main.go", program)
	executable := filepath.Join(user.dir, "shop.exe")
	if output, err := user.command(user.t.Context(), "go", "build", "-o", executable).CombinedOutput(); err != nil {
		user.t.Fatalf("go build: %v\n%s\nIf the module needs a newer root module, run contrib/require-root.", err, output)
	}
	return executable
}

// checkOutput checks that a program prints what the README shows.
func checkOutput(user shell, doc readme) {
	if doc.output == "" {
		user.t.Fatal("README.md needs a text block with the program's output")
	}
	executable := build(user, doc.program)
	ctx, cancel := context.WithTimeout(user.t.Context(), runTimeout)
	defer cancel()
	if got := user.runContext(ctx, executable); got != doc.output {
		user.t.Errorf("the program printed\n%s\nbut README.md shows\n%s", got, doc.output)
	}
}

// checkServer checks that a router's program replays a retry, and processes a request with a different key.
func checkServer(user shell, program string) {
	t := user.t
	build(user, program) // Warm the build cache, so that other processes have little time to take the port.
	address := freeAddress(user)
	executable := build(user, strings.ReplaceAll(program, documentedAddress, address))

	ctx, cancel := context.WithTimeout(t.Context(), runTimeout)
	exited := make(chan struct{})
	go func() {
		defer close(exited)
		defer cancel()
		output, err := user.command(ctx, executable).CombinedOutput()
		t.Logf("the server exited with %v:\n%s", err, output)
	}()
	defer func() {
		cancel()
		<-exited
	}()
	awaitListener(ctx, user, address)

	first := postOrder(ctx, user, address, "key-1")
	retry := postOrder(ctx, user, address, "key-1")
	other := postOrder(ctx, user, address, "key-2")
	if first.replayed || !strings.Contains(first.body, "tea") {
		t.Errorf("the first request got %+v, want a new order of tea", first)
	}
	if !retry.replayed || retry.body != first.body {
		t.Errorf("the retry got %+v, want a replay of %s", retry, first.body)
	}
	if other.replayed || other.body == first.body {
		t.Errorf("a request with a different key got %+v, want a new order", other)
	}
}

func freeAddress(user shell) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	requireNoError(user.t, err)
	defer listener.Close()
	return listener.Addr().String()
}

func awaitListener(ctx context.Context, user shell, address string) {
	for {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err == nil {
			conn.Close()
			return
		}
		select {
		case <-ctx.Done():
			user.t.Fatalf("the program is not listening: %v", err)
		case <-time.After(20 * time.Millisecond):
		}
	}
}

type orderResponse struct {
	body     string
	replayed bool
}

func postOrder(ctx context.Context, user shell, address, key string) orderResponse {
	t := user.t
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+address+"/orders", strings.NewReader(`{"article":"tea"}`))
	requireNoError(t, err)
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("X-Customer", "c1")
	request.Header.Set("Idempotency-Key", key)
	response, err := http.DefaultClient.Do(request)
	requireNoError(t, err)
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	requireNoError(t, err)
	if response.StatusCode != http.StatusCreated {
		t.Fatalf("got status %d and body %s, want 201", response.StatusCode, body)
	}
	return orderResponse{body: string(body), replayed: response.Header.Get("Idempotent-Replayed") == "true"}
}
