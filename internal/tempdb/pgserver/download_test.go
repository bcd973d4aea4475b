//go:build unix && exhaustive

package pgserver

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"
)

const stallTimeout = 2 * time.Second

// useMirror hides the installed PostgreSQL, and has embedded-postgres download from a handler.
func useMirror(t *testing.T, handler http.HandlerFunc) {
	mirror := httptest.NewServer(handler)
	t.Cleanup(mirror.Close)
	program, err := findSupervisor(t.Context(), Options{Tell: func(string) {}})
	must(t, err)
	t.Setenv(supervisorEnv, program)
	t.Setenv("EP_MIRROR", mirror.URL)
	t.Setenv("EP_CACHE_DIR", t.TempDir())
	t.Setenv("EP_OFFLINE", "false")
	t.Setenv("PATH", t.TempDir())
	original := binaryPatterns
	t.Cleanup(func() { binaryPatterns = original })
	binaryPatterns = nil
}

func neverRespond(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }

func sendByte(w http.ResponseWriter) {
	fmt.Fprint(w, "x")
	w.(http.Flusher).Flush()
}

func TestStalledDownloadIsGivenUp(t *testing.T) {
	for name, handler := range map[string]http.HandlerFunc{
		"before the response": neverRespond,
		"during the body": func(w http.ResponseWriter, r *http.Request) {
			sendByte(w)
			neverRespond(w, r)
		},
	} {
		t.Run(name, func(t *testing.T) {
			useMirror(t, handler)
			_, err := Start(t.Context(), Options{StallTimeout: stallTimeout})
			if !errors.Is(err, errStalled) || !errors.Is(err, ErrNoPrograms) {
				t.Errorf("got %v, want errStalled and ErrNoPrograms", err)
			}
		})
	}
}

func TestSlowDownloadContinues(t *testing.T) {
	useMirror(t, func(w http.ResponseWriter, _ *http.Request) {
		for range 40 {
			sendByte(w)
			time.Sleep(stallTimeout / 20)
		}
	})
	_, err := Start(t.Context(), Options{StallTimeout: stallTimeout})
	if !strings.Contains(fmt.Sprint(err), "SHA-256 mismatch") {
		t.Errorf("got %v, want the checksum error that follows the last byte", err)
	}
}

func TestStalledModuleProxyIsGivenUp(t *testing.T) {
	proxy := httptest.NewServer(http.HandlerFunc(neverRespond))
	defer proxy.Close()
	t.Setenv("GOPROXY", proxy.URL)
	t.Setenv("GOMODCACHE", t.TempDir())
	if _, err := downloadSupervisor(t.Context(), stallTimeout); !errors.Is(err, errStalled) {
		t.Errorf("got %v, want errStalled", err)
	}
}

func TestMissingBinariesAreDownloaded(t *testing.T) {
	requests := make(chan string, 1)
	useMirror(t, func(w http.ResponseWriter, r *http.Request) {
		requests <- r.URL.Path
		http.NotFound(w, r)
	})
	var progress string
	_, err := Start(t.Context(), Options{Tell: func(message string) { progress = message }})
	if !errors.Is(err, ErrNoPrograms) || !strings.Contains(err.Error(), "404") || !strings.Contains(progress, "downloads") {
		t.Fatalf("got %v and progress %q, want ErrNoPrograms with a 404 and a download notice", err, progress)
	}
	if path := <-requests; !strings.Contains(path, "postgresql-18") {
		t.Errorf("got a request for %s, want postgresql-18", path)
	}
	t.Setenv("EP_OFFLINE", "true")
	_, err = Start(t.Context(), Options{})
	if !errors.Is(err, ErrNoPrograms) || len(requests) > 0 {
		t.Errorf("got %v and %d requests, want ErrNoPrograms and none", err, len(requests))
	}
}
