package gormtest

import (
	"database/sql"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// Recorder logs what code under test sends to the database: see [Record].
type Recorder struct {
	settings
	dialect

	t        testing.TB
	db       *gorm.DB
	pool     *sql.DB
	theirs   *sql.DB // the pool of the user's handle
	name     string  // of its sessions
	keys     string  // the table of keys, quoted
	failures string  // the table of what failed, quoted

	claimed atomic.Int64  // keys, whatever became of the transaction
	links   atomic.Uint32 // that a relay has made

	mu         sync.Mutex
	statements []Statement
	holding    map[uint32]string // the keys that transactions hold, by connection
	crash      *crash            // one that is to happen
}

// Statement is what the code under test has sent to the database, or a call that it made by [Recorder.Transport].
type Statement struct {
	Text   string // BEGIN, COMMIT and ROLLBACK for transactions; method and URL for calls
	Caller string // the line that it comes from, as file:line
	Conn   uint32 // a number for its connection, on PostgreSQL the server's process; 0 for calls
	Beside string // the key that a transaction on another connection holds meanwhile, as "source id"

	holds bool // its own transaction holds a key
}

// Record gives code under test a handle, [Recorder.DB], that logs every statement, whoever sends it. When the test
// ends, it fails if
//
//   - something was written, or locked, on another connection while a handler's transaction held a key: it survives the
//     handler's rollback, and happens again at the next delivery. It comes from a *sql.DB, from a goroutine without the
//     handler's context, or from a context of idempotency.WithoutScope;
//   - a call was made through [Recorder.Transport] while a key was held: no rollback undoes it, and it is made again at
//     each run of the handler.
//
// [WithExempt] names tables and hosts for which it is meant to be so.
//
// Deliver one event at a time: of deliveries that overlap it cannot tell whose a write outside of all handlers is. What
// it cannot know is a function in the database that a SELECT calls.
func Record(t testing.TB, db *gorm.DB, opts ...Option) *Recorder {
	t.Helper()
	r := newRecorder(t, db, opts)
	t.Cleanup(func() {
		_ = r.pool.Close()
		r.report()
	})
	return r
}

// DB is the handle to give to the code under test. It is like the one that Record was given, callbacks and plugins
// included.
func (r *Recorder) DB() *gorm.DB { return r.db }

// Statements returns what was logged so far, in order.
func (r *Recorder) Statements() []Statement {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.statements)
}

// Transport is an http.RoundTripper for the client of the code under test. It makes the calls by next, or by
// http.DefaultTransport if that is nil.
func (r *Recorder) Transport(next http.RoundTripper) http.RoundTripper {
	if next == nil {
		next = http.DefaultTransport
	}
	return transport(func(request *http.Request) (*http.Response, error) {
		to := *request.URL
		to.RawQuery, to.User = "", nil // which may hold secrets
		r.log(Statement{Text: request.Method + " " + to.String()})
		return next.RoundTrip(request)
	})
}

type transport func(*http.Request) (*http.Response, error)

// RoundTrip implements http.RoundTripper.
func (t transport) RoundTrip(request *http.Request) (*http.Response, error) { return t(request) }

// log completes an entry, and appends it.
func (r *Recorder) log(s Statement) {
	s.Caller = caller()
	r.mu.Lock()
	defer r.mu.Unlock()
	if _, s.holds = r.holding[s.Conn]; !s.holds {
		for _, key := range r.holding {
			s.Beside = key
		}
	}
	r.statements = append(r.statements, s)
}

// report fails the test for what was done beside a handler, once for each line.
func (r *Recorder) report() {
	r.t.Helper()
	said := make(map[string]bool)
	for _, s := range r.Statements() {
		if s.Beside == "" || said[s.Caller] || r.isHarmless(s) {
			continue
		}
		said[s.Caller] = true
		advice := "write by GORM and with the handler's context"
		if s.Conn == 0 {
			advice = "make the call after the commit, by AfterCommit or from a row that a worker reads"
		}
		r.t.Errorf("gormtest: %s, at %s, is not in the transaction of the handler of %s: no rollback undoes it, and each run of the handler does it "+
			"again: %s", shorten(s.Text), s.Caller, s.Beside, advice)
	}
}

func (r *Recorder) isHarmless(s Statement) bool {
	if s.Conn == 0 {
		host := strings.Split(s.Text, "/")[2] // of METHOD scheme://host/path
		return r.isExempt(host) || r.isExempt(strings.Split(host, ":")[0])
	}
	ours := strings.Contains(s.Text, r.keys) // another delivery claims its key
	return ours || s.Text == begin || s.Text == commit || s.Text == rollback || r.syntax.IsRead(s.Text) || r.syntax.IsSavepoint(s.Text) ||
		r.isExempt(sqltext.WrittenTable(s.Text))
}
