// These are the tests of package inbox, and of webhook.Accept and webhook.Process. They use only the public API, except
// that they edit rows to make time pass, and that the test of plans calls the store.
package inbox_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/signing"
	"github.com/gorm-idempotency/idempotency/internal/testrig/parallel"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestMain(m *testing.M) { parallel.Main(m) }

const (
	secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"

	// jobs is the source of the messages that tests add.
	jobs = "jobs"

	// patience is how long a test waits for something that must happen.
	patience = time.Minute

	day = 24 * time.Hour
)

var errHandler = errors.New("the handler failed")

// order is what handlers write. Event is not unique, so a second write of an event is visible.
type order struct {
	ID    int64
	Event string
}

// setup configures an app. Unless it specifies otherwise, a message has three attempts, and a failed one is not due
// again before the test calls makeDue.
type setup struct {
	plugin idempotency.Config
	inbox  inbox.Config

	// dialector replaces the database's usual driver.
	dialector func(dsn string) gorm.Dialector
}

// app is one process of an application, with its own pool and inbox.
type app struct {
	*inbox.Inbox

	t   *testing.T
	dsn string
	db  *gorm.DB
	log *logBuffer
}

// newApp returns an app on a new database of the kind that the enclosing testdb.Each selects.
func newApp(t *testing.T, s setup) *app {
	t.Helper()
	return newAppOn(t, testdb.Of(t).InboxDSN(t), s)
}

func newAppWithoutTable(t *testing.T, s setup) *app {
	t.Helper()
	return newAppOn(t, testdb.Of(t).DSN(t), s)
}

func newAppOn(t *testing.T, dsn string, s setup) *app {
	t.Helper()
	a := connect(t, dsn, s)
	a.exec("CREATE TABLE orders (id " + testdb.Of(t).SerialKey + ", event text NOT NULL)")
	return a
}

// another returns a second process on the database of a.
func (a *app) another(s setup) *app {
	a.t.Helper()
	return connect(a.t, a.dsn, s)
}

func connect(t *testing.T, dsn string, s setup) *app {
	t.Helper()
	if s.dialector == nil {
		s.dialector = testdb.Of(t).Dialector
	}
	if s.inbox.MaxAttempts == 0 {
		s.inbox.MaxAttempts = 3
	}
	if s.inbox.Backoff == nil {
		s.inbox.Backoff = constantBackoff(time.Hour)
	}
	text := &logBuffer{}
	everything := logger.New(log.New(text, "", 0), logger.Config{LogLevel: logger.Info})
	db, err := gorm.Open(s.dialector(dsn), &gorm.Config{Logger: everything})
	requireNoError(t, err)
	pool, err := db.DB()
	requireNoError(t, err)
	t.Cleanup(func() {
		_ = pool.Close()
		if t.Failed() {
			t.Logf("end of the log:\n%s", text.tail())
		}
	})
	requireNoError(t, db.Use(idempotency.New(testdb.Configure(t, s.plugin))))
	in, err := inbox.New(db, s.inbox)
	requireNoError(t, err)
	return &app{Inbox: in, t: t, dsn: dsn, db: db, log: text}
}

func (a *app) migrate(opts ...migrations.Option) {
	a.t.Helper()
	pool, err := a.db.DB()
	requireNoError(a.t, err)
	requireNoError(a.t, migrations.Up(a.t.Context(), pool, append(opts, migrations.WithInbox())...))
}

func constantBackoff(delay time.Duration) func(int) time.Duration {
	return func(int) time.Duration { return delay }
}

// immediateRetries makes one call of RunOnce use all attempts of a message.
func immediateRetries() setup { return setup{inbox: inbox.Config{Backoff: constantBackoff(0)}} }

// singleAttempt makes a message a dead letter after its first failure.
func singleAttempt() setup { return setup{inbox: inbox.Config{MaxAttempts: 1}} }

// ---- Handlers

func createOrder(tx *gorm.DB, event string) error { return tx.Create(&order{Event: event}).Error }

func storeMessage(tx *gorm.DB, m inbox.Message) error { return createOrder(tx, m.ID) }

func storeEvent(tx *gorm.DB, event webhook.Event) error { return createOrder(tx, event.ProviderID) }

// failAfterWrite is a handler whose write must be rolled back.
func failAfterWrite(tx *gorm.DB, m inbox.Message) error {
	return errors.Join(storeMessage(tx, m), errHandler)
}

func rejectEvent(*gorm.DB, webhook.Event) error { return idempotency.Permanent(errHandler) }

// gate holds handlers until the test opens it.
type gate struct {
	arrived chan struct{}
	opened  chan struct{}
	open    func()
}

// newGate returns a gate that opens when the test ends, at the latest.
func newGate(t *testing.T) *gate {
	g := &gate{arrived: make(chan struct{}, 100), opened: make(chan struct{})}
	g.open = sync.OnceFunc(func() { close(g.opened) })
	context.AfterFunc(t.Context(), g.open)
	return g
}

func (g *gate) pass() {
	g.arrived <- struct{}{}
	<-g.opened
}

// ---- Actions

func job(id string) inbox.Message {
	return inbox.Message{Source: jobs, ID: id, Body: []byte("body of " + id)}
}

// add adds a job for each ID.
func (a *app) add(ids ...string) {
	a.t.Helper()
	for _, id := range ids {
		requireNoError(a.t, a.Add(a.db, job(id)))
	}
}

// addBacklog adds count jobs in one transaction.
func (a *app) addBacklog(count int) (ids []string) {
	a.t.Helper()
	requireNoError(a.t, a.db.Transaction(func(tx *gorm.DB) (err error) {
		for i := range count {
			ids = append(ids, fmt.Sprint(i))
			err = errors.Join(err, a.Add(tx, job(ids[i])))
		}
		return err
	}))
	return ids
}

// addLargeBacklog adds n jobs, and a copy for each pair of them. It returns the number of messages.
func (a *app) addLargeBacklog(n int) int64 {
	a.t.Helper()
	a.addBacklog(n)
	id := "CONCAT(a.event_id, '-', b.event_id)"
	if testdb.Of(a.t).Has(testdb.SQLite) {
		id = "a.event_id || '-' || b.event_id"
	}
	a.exec(`INSERT INTO idempotency_keys_inbox
		(event_id, source, body_hash, run_at, running, attempts, pauses, received_at, safe_until, last_error, header, body)
		SELECT ` + id + `, a.source, a.body_hash, a.run_at, FALSE, 0, 0, a.received_at, a.safe_until, '', a.header, a.body
		FROM idempotency_keys_inbox AS a, idempotency_keys_inbox AS b`)
	return int64(n + n*n)
}

func (a *app) runOnce() {
	a.t.Helper()
	ctx, cancel := context.WithTimeout(a.t.Context(), patience)
	defer cancel()
	requireNoError(a.t, a.RunOnce(ctx))
}

// start calls Run in the background. stop cancels it, and returns its result.
func (a *app) start() (stop func() error) {
	ctx, cancel := context.WithCancel(a.t.Context())
	result := inBackground(func() error { return a.Run(ctx) })
	stop = sync.OnceValue(func() error {
		cancel()
		return receive(a.t, result)
	})
	a.t.Cleanup(func() { _ = stop() })
	return stop
}

// makeDue ends every backoff and reservation. Like a worker, it locks a message's primary key first. MySQL would
// otherwise begin with an index of run_at, and could deadlock with a running worker.
func (a *app) makeDue() {
	a.t.Helper()
	a.exec("UPDATE idempotency_keys_inbox /*! FORCE INDEX (PRIMARY)*/ SET run_at = received_at WHERE run_at IS NOT NULL")
}

// drain runs messages without waiting for their backoff, until none is pending.
func (a *app) drain() {
	a.t.Helper()
	eventually(a.t, "no message is pending", func() bool {
		a.makeDue()
		a.runOnce()
		return a.stats().Pending == 0
	})
}

// setPast sets a column of every message to the time that was ago before now.
func (a *app) setPast(column string, ago time.Duration) {
	a.t.Helper()
	a.exec("UPDATE idempotency_keys_inbox SET " + column + " = " + a.fromNow(-ago))
}

// fromNow returns a time as an SQL literal.
func (a *app) fromNow(delay time.Duration) string {
	text := time.Now().UTC().Add(delay).Format("2006-01-02 15:04:05.000000")
	if testdb.Of(a.t).Has(testdb.PostgreSQL) {
		text += "+00"
	}
	return "'" + text + "'"
}

// expireKeys has the effect of the retention passing, followed by a sweep.
func (a *app) expireKeys() {
	a.t.Helper()
	a.setPast("safe_until", time.Hour)
	a.exec("DELETE FROM idempotency_keys")
}

func (a *app) exec(statement string, args ...any) {
	a.t.Helper()
	requireNoError(a.t, a.db.Exec(statement, args...).Error)
}

// ---- Requests

// signed returns a request with the signature of a provider. headers alternates names and values.
func signed(t *testing.T, provider, target, body string, headers ...string) *http.Request {
	t.Helper()
	r := httptest.NewRequest(http.MethodPost, target, strings.NewReader(body))
	for pair := range slices.Chunk(headers, 2) {
		r.Header.Set(pair[0], pair[1])
	}
	requireNoError(t, signing.Sign(r, provider, secret, []byte(body), time.Now()))
	return r
}

func gitHubRequest(t *testing.T, id, body string) *http.Request {
	t.Helper()
	return signed(t, "github", "/", body, "X-GitHub-Delivery", id, "X-GitHub-Hook-ID", "7", "X-GitHub-Event", "push")
}

func stripeRequest(t *testing.T, body string) *http.Request {
	t.Helper()
	return signed(t, "stripe", "/", body)
}

func serve(endpoint http.Handler, r *http.Request) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	endpoint.ServeHTTP(w, r)
	return w
}

// deliver sends a request that the endpoint must acknowledge.
func deliver(t *testing.T, endpoint http.Handler, r *http.Request) {
	t.Helper()
	requireStatus(t, serve(endpoint, r), http.StatusOK)
}

// ---- Assertions

func (a *app) stats() inbox.Stats {
	a.t.Helper()
	stats, err := a.Stats(a.t.Context())
	requireNoError(a.t, err)
	return stats
}

func (a *app) requireCounts(pending, dead int64) {
	a.t.Helper()
	if got := a.stats(); got.Pending != pending || got.Dead != dead {
		a.t.Fatalf("got %d pending messages and %d dead letters, want %d and %d", got.Pending, got.Dead, pending, dead)
	}
}

// requireEmpty checks the table itself, so that no payload remains.
func (a *app) requireEmpty() {
	a.t.Helper()
	requireEqual(a.t, "rows in the inbox", a.count("idempotency_keys_inbox"), 0)
}

func (a *app) count(table string) (rows int64) {
	a.t.Helper()
	requireNoError(a.t, a.db.Table(table).Count(&rows).Error)
	return rows
}

// requireOrders checks the events of the committed orders, in any order.
func (a *app) requireOrders(want ...string) {
	a.t.Helper()
	var got []string
	requireNoError(a.t, a.db.Model(&order{}).Pluck("event", &got).Error)
	slices.Sort(got)
	if want = slices.Sorted(slices.Values(want)); !slices.Equal(got, want) {
		a.t.Fatalf("got orders %q, want %q", got, want)
	}
}

// requireLogged checks how often the log contains text.
func (a *app) requireLogged(text string, times int) {
	a.t.Helper()
	requireEqual(a.t, "log lines with "+text, strings.Count(a.log.String(), text), times)
}

func (a *app) deadLetters(filter inbox.Filter) []inbox.DeadLetter {
	a.t.Helper()
	letters, err := a.DeadLetters(a.t.Context(), filter, 100)
	requireNoError(a.t, err)
	return letters
}

func (a *app) onlyDeadLetter() inbox.DeadLetter {
	a.t.Helper()
	letters := a.deadLetters(inbox.Filter{})
	requireEqual(a.t, "dead letters", len(letters), 1)
	return letters[0]
}

// retry calls Retry, which must succeed for want dead letters.
func (a *app) retry(filter inbox.Filter, want int64) {
	a.t.Helper()
	retried, err := a.Retry(a.t.Context(), filter)
	requireNoError(a.t, err)
	requireEqual(a.t, "retried dead letters", retried, want)
}

func requireNoError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func requireError(t *testing.T, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Fatalf("got error %v, want %v", got, want)
	}
}

func requireEqual[T comparable](t *testing.T, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

func requireContains(t *testing.T, text, want string) {
	t.Helper()
	if !strings.Contains(text, want) {
		t.Fatalf("got %q, want it to contain %q", text, want)
	}
}

func requireStatus(t *testing.T, w *httptest.ResponseRecorder, want int) {
	t.Helper()
	if w.Code != want {
		t.Fatalf("got status %d with body %q, want %d", w.Code, w.Body, want)
	}
}

func requirePanic(t *testing.T, what string, fn func()) {
	t.Helper()
	defer func() {
		t.Helper()
		if recover() == nil {
			t.Errorf("%s: got no panic", what)
		}
	}()
	fn()
}

// ---- Concurrency

func eventually(t *testing.T, what string, condition func() bool) {
	t.Helper()
	deadline := time.Now().Add(patience)
	for !condition() {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", what)
		}
		time.Sleep(5 * time.Millisecond)
	}
}

func (a *app) waitUntilNonePending() {
	a.t.Helper()
	eventually(a.t, "no message is pending", func() bool { return a.stats().Pending == 0 })
}

func (a *app) waitForCondition(condition string, args ...any) {
	a.t.Helper()
	eventually(a.t, condition, func() (holds bool) {
		requireNoError(a.t, a.db.Raw("SELECT "+condition, args...).Scan(&holds).Error)
		return holds
	})
}

func inBackground[T any](fn func() T) <-chan T {
	result := make(chan T, 1)
	go func() { result <- fn() }()
	return result
}

func receive[T any](t *testing.T, from <-chan T) T {
	t.Helper()
	select {
	case value := <-from:
		return value
	case <-time.After(patience):
		t.Fatal("timed out waiting for another goroutine")
		panic("unreachable")
	}
}

// logBuffer is a log that is safe for concurrent use.
type logBuffer struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (l *logBuffer) Write(line []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(line)
}

func (l *logBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

func (l *logBuffer) tail() string {
	text := l.String()
	return text[max(len(text)-1500, 0):]
}

// list is a slice that is safe for concurrent use.
type list[T any] struct {
	mu     sync.Mutex
	values []T
}

func (l *list[T]) add(value T) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.values = append(l.values, value)
}

func (l *list[T]) all() []T {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.values)
}

func requireList[T comparable](t *testing.T, what string, got *list[T], want ...T) {
	t.Helper()
	if !slices.Equal(got.all(), want) {
		t.Fatalf("%s: got %v, want %v", what, got.all(), want)
	}
}
