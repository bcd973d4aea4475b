//go:build exhaustive && !race

// The race detector would need several gigabytes for these inputs.

package main

import (
	"bytes"
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/gorm-idempotency/idempotency/cmd/idempotency/internal/input"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestPayloadsAreLimited(t *testing.T) {
	file := payloadFile(t, "")
	if err := os.Truncate(file, input.MaxBytes+1); err != nil {
		t.Fatal(err)
	}
	testdb.Each(t, func(t *testing.T) {
		runSteps(t, testdb.Of(t).DSN(t), []step{
			{args: "show shop 1 --body " + file, status: 1, want: file + ": the payload exceeds the limit of 256 MiB"},
			{args: "demo --payloads " + filepath.Dir(file), status: 1, want: file + ": the payload exceeds the limit of 1.0 MiB"},
		})
	})
	_, err := readPayload(io.LimitReader(rand.Reader, 2*input.MaxBytes), "-")
	if !strings.Contains(fmt.Sprint(err), "standard input exceeds the limit of 256 MiB") {
		t.Errorf("got %v, want an error that names standard input", err)
	}
}

func TestResponsesAreLimited(t *testing.T) {
	mebibyte := bytes.Repeat([]byte("x"), 1<<20)
	for _, c := range []struct {
		mebibytes int
		variants  int64
		status    int
		want      string
	}{
		{mebibytes: 257, variants: 1, status: 1, want: "the distinct responses exceeds the limit of 256 MiB"},
		{mebibytes: 14, variants: 20, status: 1, want: "the distinct responses exceeds the limit of 256 MiB"},
		{mebibytes: 14, variants: 1, status: 0, want: "PASSED"},
		{mebibytes: 26, variants: 2, status: 2, want: "2 different responses"},
	} {
		var requests atomic.Int64
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Idempotent-Replayed", "true")
			for range c.mebibytes {
				_, _ = w.Write(mebibyte)
			}
			fmt.Fprint(w, requests.Add(1)%c.variants)
		}))
		if out := deliverTo(t, c.status, server.URL, "--sender", "api"); !strings.Contains(out, c.want) {
			t.Errorf("got this output, want %q:\n%s", c.want, out)
		}
		server.Close()
	}
}

// A response that waited for the others to end would use up its timeout.
func TestLargeResponsesAreReadConcurrently(t *testing.T) {
	const concurrent = 3
	body := bytes.Repeat([]byte("x"), input.MaxBytes/2+1) // A replay must not count as a second body.
	var requests, written atomic.Int64
	allWritten := make(chan struct{})
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if requests.Add(1) > 1 {
			w.Header().Set("Idempotent-Replayed", "true")
		}
		_, _ = w.Write(body)
		if written.Add(1) == concurrent {
			close(allWritten)
		}
		<-allWritten
	}))
	defer server.Close()
	if out := deliverTo(t, 0, server.URL, "--sender", "api", "--times", strconv.Itoa(2*concurrent)); !strings.Contains(out, "PASSED") {
		t.Errorf("got this output, want PASSED:\n%s", out)
	}
}
