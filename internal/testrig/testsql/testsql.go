// Package testsql writes and runs SQL fixtures for the database of the enclosing testdb.Each. It is for tests that need
// rows that a delivery cannot create, such as old keys. It may import testdb, GORM and the root package.
package testsql

import (
	"cmp"
	"database/sql"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// Key is a row of the idempotency_keys table. Zero fields other than Digest are NULL.
type Key struct {
	Source  string
	EventID string
	Digest  string

	ClaimedAt time.Time

	// Retention is the time from the claim to the expiry.
	Retention time.Duration

	// Incomplete leaves completed_at NULL.
	Incomplete bool

	Status int
	Header string
	Body   string
}

// Failure is a row of the failures table. First defaults to Last, and Times to 1.
type Failure struct {
	Source  string
	EventID string
	Times   int
	First   time.Time
	Last    time.Time
	Reason  string
}

// InsertKeys returns a statement that inserts keys.
func InsertKeys(t testing.TB, keys ...Key) string {
	t.Helper()
	l := literalsOf(t)
	var rows []string
	for _, key := range keys {
		completedAt := l.time(key.ClaimedAt)
		if key.Incomplete {
			completedAt = "NULL"
		}
		rows = append(rows, row(l.text(key.Source), l.text(key.EventID), l.bytes(key.Digest), l.time(key.ClaimedAt), completedAt,
			nullIfZero(key.Retention, l.time(key.ClaimedAt.Add(key.Retention))),
			nullIfZero(key.Status, fmt.Sprint(key.Status)),
			nullIfZero(key.Header, l.text(key.Header)),
			nullIfZero(key.Body, l.bytes(key.Body))))
	}
	return "INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at, completed_at, expires_at, " +
		"response_status, response_header, response_raw) VALUES " + strings.Join(rows, ", ") + ";"
}

// InsertFailures returns a statement that inserts failures.
func InsertFailures(t testing.TB, failures ...Failure) string {
	t.Helper()
	l := literalsOf(t)
	var rows []string
	for _, f := range failures {
		rows = append(rows, row(l.text(f.Source), l.text(f.EventID), fmt.Sprint(max(f.Times, 1)),
			l.time(cmp.Or(f.First, f.Last)), l.time(f.Last), l.text(f.Reason)))
	}
	return "INSERT INTO idempotency_keys_failures (source, event_id, times, first_at, last_at, reason) VALUES " + strings.Join(rows, ", ") + ";"
}

func row(values ...string) string { return "(" + strings.Join(values, ", ") + ")" }

func nullIfZero[T comparable](value T, literal string) string {
	var zero T
	if value == zero {
		return "NULL"
	}
	return literal
}

// literals holds the formats of a database's literals.
type literals struct {
	bytesFormat string
	timeLayout  string
}

func literalsOf(t testing.TB) literals {
	t.Helper()
	if testdb.Of(t).Has(testdb.PostgreSQL) {
		return literals{bytesFormat: `'\x%x'`, timeLayout: "2006-01-02 15:04:05.000000Z"}
	}
	return literals{bytesFormat: "X'%x'", timeLayout: "2006-01-02 15:04:05.000000"}
}

// text must not be given a backslash, which MySQL would treat as an escape.
func (literals) text(value string) string    { return "'" + strings.ReplaceAll(value, "'", "''") + "'" }
func (l literals) bytes(value string) string { return fmt.Sprintf(l.bytesFormat, value) }
func (l literals) time(at time.Time) string  { return l.text(at.UTC().Format(l.timeLayout)) }

// Exec runs statements, separated by semicolons, on a new connection. It also works in a cleanup function.
func Exec(t testing.TB, dsn, statements string) {
	t.Helper()
	if statements == "" {
		return
	}
	if testdb.Of(t).Has(testdb.MySQL) {
		dsn += "&multiStatements=true"
	}
	_, pool := connect(t, dsn)
	defer pool.Close()
	if _, err := pool.Exec(statements); err != nil {
		t.Fatalf("%.500s: %v", statements, err)
	}
}

// Open returns a handle with the plugin registered, which is closed when the test ends.
func Open(t testing.TB, dsn string) *gorm.DB {
	t.Helper()
	db, pool := connect(t, dsn)
	t.Cleanup(func() { _ = pool.Close() })
	if err := db.Use(idempotency.New(testdb.Configure(t, idempotency.Config{}))); err != nil {
		t.Fatal(err)
	}
	return db
}

func connect(t testing.TB, dsn string) (*gorm.DB, *sql.DB) {
	t.Helper()
	db, err := gorm.Open(testdb.Of(t).Dialector(dsn), &gorm.Config{Logger: logger.New(testLog{t}, logger.Config{LogLevel: logger.Warn})})
	if err != nil {
		t.Fatal(err)
	}
	pool, err := db.DB()
	if err != nil {
		t.Fatal(err)
	}
	return db, pool
}

type testLog struct{ t testing.TB }

func (l testLog) Printf(format string, args ...any) { l.t.Logf(format, args...) }

// HoldKey starts a delivery whose handler runs until the test ends, or until release is called. It then commits.
func HoldKey(t testing.TB, dsn, source, eventID string) (release func()) {
	t.Helper()
	db := Open(t, dsn)
	running := make(chan struct{})
	finish := make(chan struct{})
	ended := make(chan error, 1)
	go func() {
		_, err := idempotency.Do(db, source, eventID, nil, func(*gorm.DB) error {
			close(running)
			<-finish
			return nil
		})
		ended <- err
	}()
	select {
	case <-running:
	case err := <-ended:
		t.Fatalf("the handler did not run: %v", err)
	}
	release = sync.OnceFunc(func() {
		close(finish)
		if err := <-ended; err != nil {
			t.Errorf("the held delivery failed: %v", err)
		}
	})
	t.Cleanup(release)
	return release
}
