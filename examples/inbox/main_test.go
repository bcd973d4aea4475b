//go:build unix

package main

import (
	"bufio"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/gormtest"
	_ "github.com/gorm-idempotency/idempotency/internal/testrig/testpg" // It removes the caller's PG* variables.
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// programVariable makes the test binary run the program, so that a test can send it a signal.
const programVariable = "RUN_PROGRAM"

func TestMain(m *testing.M) {
	if os.Getenv(programVariable) != "" {
		main()
		return
	}
	m.Run()
}

func TestDeployUnderLoad(t *testing.T) {
	t.Parallel()
	const (
		issues         = 2 * poolSize
		eventsPerIssue = 6
	)
	dsn := gormtest.DSN(t)
	count := newCounter(t, dsn)

	// The service accepts the old process's posts, but never responds, so the shutdown has to cancel those calls.
	chat := &fakeChat{}
	hanging := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		chat.ServeHTTP(httptest.NewRecorder(), r)
		<-r.Context().Done()
	}))
	t.Cleanup(hanging.Close)
	healthy := httptest.NewServer(chat)
	t.Cleanup(healthy.Close)

	// Each sender delivers the events of one issue, and stops at the first that is not acknowledged.
	var acknowledged [issues]int
	var senders sync.WaitGroup
	startSenders := func(to *process) {
		for issue := range issues {
			senders.Go(func() {
				for n := acknowledged[issue]; n < eventsPerIssue; n++ {
					if !to.deliver(change{event: issue*eventsPerIssue + n, issue: issue, action: fmt.Sprint(n)}) {
						return
					}
					acknowledged[issue]++
				}
			})
		}
	}

	old := startProcess(t, dsn, hanging.URL)
	startSenders(old)
	waitUntil(t, "a call is running", func() bool { return len(chat.texts()) > 0 })
	old.terminate(t)
	senders.Wait()
	if lost := count("SELECT count(*) FROM idempotency_keys_inbox WHERE running OR attempts > 0"); lost > 0 {
		t.Fatalf("%d messages are still reserved, or have lost an attempt", lost)
	}

	const sessions = "SELECT sessions FROM pg_stat_database WHERE datname = current_database()" // PostgreSQL 14 or later
	otherSessions := count(sessions)
	next := startProcess(t, dsn, healthy.URL)
	startSenders(next)
	senders.Wait()
	waitUntil(t, "the inbox is empty", func() bool { return count("SELECT count(*) FROM idempotency_keys_inbox") == 0 })
	if opened := count(sessions) - otherSessions; opened > poolSize {
		t.Errorf("the process opened %d connections for a pool of %d", opened, poolSize)
	}
	next.terminate(t)

	if got := count("SELECT count(*) FROM activities WHERE post_id <> ''"); got != issues*eventsPerIssue {
		t.Errorf("got %d announced activities, want %d", got, issues*eventsPerIssue)
	}
	for issue := range issues {
		prefix := fmt.Sprintf("#%d ", issue)
		posts := slices.DeleteFunc(chat.texts(), func(text string) bool { return !strings.HasPrefix(text, prefix) })
		if len(posts) != eventsPerIssue || !slices.IsSorted(posts) {
			t.Errorf("got posts %q, want %d in order", posts, eventsPerIssue)
		}
	}
}

// process is a running instance of the program.
type process struct {
	command *exec.Cmd
	address string
}

func startProcess(t *testing.T, dsn, chatURL string) *process {
	t.Helper()
	command := exec.CommandContext(t.Context(), os.Args[0])
	command.Env = append(os.Environ(), programVariable+"=1",
		"DATABASE_URL="+dsn, "GITHUB_SECRET="+secret, "CHAT_URL="+chatURL, "LISTEN_ADDRESS=localhost:0")
	command.Stderr = os.Stderr
	output, err := command.StdoutPipe()
	must(t, err)
	must(t, command.Start())
	for lines := bufio.NewScanner(output); lines.Scan(); {
		if address, found := strings.CutPrefix(lines.Text(), "listening on "); found {
			go io.Copy(os.Stdout, output)
			return &process{command: command, address: address}
		}
	}
	t.Fatalf("the program did not start: %v", command.Wait())
	return nil
}

// deliver reports whether the process has acknowledged the event.
func (p *process) deliver(c change) bool {
	request := c.request()
	request.RequestURI = ""
	request.URL.Scheme = "http"
	request.URL.Host = p.address
	request.Close = true
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return false
	}
	defer response.Body.Close()
	return response.StatusCode == http.StatusOK
}

func (p *process) terminate(t *testing.T) {
	t.Helper()
	must(t, p.command.Process.Signal(syscall.SIGTERM))
	must(t, p.command.Wait())
}

// newCounter returns a function that runs a query for one number.
func newCounter(t *testing.T, dsn string) func(query string) int {
	gormDB, err := gorm.Open(pipeline.Open(dsn))
	must(t, err)
	pool, err := gormDB.DB()
	must(t, err)
	t.Cleanup(func() { _ = pool.Close() })
	return func(query string) (n int) {
		t.Helper()
		must(t, pool.QueryRow(query).Scan(&n))
		return n
	}
}

func waitUntil(t *testing.T, what string, condition func() bool) {
	t.Helper()
	deadline := time.Now().Add(2 * time.Minute)
	for !condition() {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", what)
		}
		time.Sleep(20 * time.Millisecond)
	}
}
