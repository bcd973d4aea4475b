// Package queuetest has the tests that the consumer of every broker must pass. Only tests may import it. It imports the
// library's test helpers, but no broker's client.
package queuetest

import (
	"bytes"
	"context"
	"database/sql"
	"errors"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/examples/internal/ledger"
	"github.com/gorm-idempotency/idempotency/examples/internal/queuedemo"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

const timeout = 8 * time.Minute

// Context returns a context that ends with the test, or after a generous timeout.
func Context(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	t.Cleanup(cancel)
	return ctx
}

// Must fails the test if err is not nil.
func Must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// Await waits until condition is true.
func Await(t *testing.T, what string, condition func() bool) {
	t.Helper()
	deadline := time.Now().Add(timeout)
	for !condition() {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", what)
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// Open returns a new database of the enclosing testdb.Each, or PostgreSQL, with the ledger's table.
func Open(t *testing.T) *gorm.DB {
	t.Helper()
	return openDSN(t, testdb.Of(t).DSN(t), idempotency.Config{})
}

func openDSN(t *testing.T, dsn string, config idempotency.Config) *gorm.DB {
	t.Helper()
	db, err := open(testdb.Of(t), dsn, config)
	Must(t, err)
	pool, err := db.DB()
	Must(t, err)
	t.Cleanup(func() { _ = pool.Close() })
	Must(t, db.AutoMigrate(&ledger.Payment{}))
	return db
}

func open(database testdb.Database, dsn string, config idempotency.Config) (*gorm.DB, error) {
	db, err := gorm.Open(database.Dialector(dsn), &gorm.Config{Logger: logger.Discard})
	if err != nil {
		return nil, err
	}
	pool, err := db.DB()
	if err != nil {
		return nil, err
	}
	pool.SetMaxIdleConns(16)
	config.Isolation = sql.LevelReadCommitted // MySQL requires a level.
	return db, db.Use(idempotency.New(config))
}

// Start runs the broker's consumer in this process. stop shuts it down, and is also called when the test ends.
func Start(t *testing.T, broker queuedemo.Broker, db *gorm.DB) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		if err := broker.Consume(ctx, db); err != nil {
			t.Errorf("consume: %v", err)
		}
	}()
	stop = func() {
		cancel()
		<-stopped
	}
	t.Cleanup(stop)
	return stop
}

// Recorded returns the numbers of the recorded payments, in the order of their insertion.
func Recorded(t *testing.T, db *gorm.DB) []int {
	t.Helper()
	var numbers []int
	Must(t, db.Model(&ledger.Payment{}).Order("id").Pluck("number", &numbers).Error)
	return numbers
}

// RequireRecordedOnce checks that the ledger has the first count payments once each, and nothing else.
func RequireRecordedOnce(t *testing.T, db *gorm.DB, count int) {
	t.Helper()
	numbers := Recorded(t, db)
	if len(numbers) != count {
		t.Fatalf("recorded %d payments, want %d", len(numbers), count)
	}
	slices.Sort(numbers)
	for want, number := range numbers {
		if number != want {
			t.Fatalf("got payment %d, want payment %d", number, want)
		}
	}
}

// Backlog returns the number of unacknowledged messages.
func Backlog(t *testing.T, broker queuedemo.Broker) int {
	t.Helper()
	backlog, err := broker.Backlog(Context(t))
	Must(t, err)
	return backlog
}

// DeadLetters returns the broker's dead letters.
func DeadLetters(t *testing.T, broker queuedemo.Broker) []queuedemo.DeadLetter {
	t.Helper()
	letters, err := broker.DeadLetters(Context(t))
	Must(t, err)
	return letters
}

// BadInput checks that each bad message becomes a dead letter with its reason, and that the messages around it proceed.
func BadInput(t *testing.T, broker queuedemo.Broker) {
	t.Helper()
	const gap = 80 // This is enough payments to reach every partition.
	bad := queuedemo.BadMessages()
	var mixed []queuedemo.Message
	for i, message := range bad {
		mixed = append(mixed, message)
		mixed = append(mixed, queuedemo.Payments((i+1)*gap, (i+2)*gap)...)
	}
	db := Open(t)
	Must(t, queuedemo.Process(Context(t), broker, db, queuedemo.Payments(0, gap), mixed))

	RequireRecordedOnce(t, db, (len(bad)+1)*gap)
	letters := DeadLetters(t, broker)
	if len(letters) != len(bad) {
		t.Fatalf("got %d dead letters, want %d", len(letters), len(bad))
	}
	reasons := map[string]string{
		"":          idempotency.ErrInvalidKey.Error(),
		"malformed": ledger.ErrMalformed.Error(),
		"payment-0": idempotency.ErrDigestMismatch.Error(),
		"poison":    "handler panicked",
		"tombstone": ledger.ErrTombstone.Error(),
	}
	for _, message := range bad {
		matches := func(letter queuedemo.DeadLetter) bool {
			isCopy := letter.ID == message.ID && bytes.Equal(letter.Body, message.Body)
			return isCopy && letter.Origin != "" && strings.Contains(letter.Reason, reasons[message.ID])
		}
		if !slices.ContainsFunc(letters, matches) {
			t.Errorf("no dead letter for %q with the reason %q in %q", message.ID, reasons[message.ID], letters)
		}
	}
}

// LongError checks that an error that is too long for a header, and not valid in one, still produces a dead letter.
func LongError(t *testing.T, broker queuedemo.Broker) {
	t.Helper()
	failure := errors.New("bad\r\nvalue\x1b\xff: " + strings.Repeat("é", 35_000))
	db := Open(t)
	Must(t, db.Callback().Create().Before("gorm:create").Register("fail", func(tx *gorm.DB) {
		_ = tx.AddError(idempotency.Permanent(failure))
	}))
	Must(t, queuedemo.Process(Context(t), broker, db, queuedemo.Payments(0, 1)))

	letters := DeadLetters(t, broker)
	if len(letters) != 1 {
		t.Fatalf("got %d dead letters, want 1", len(letters))
	}
	want := "bad  value \uFFFD: " + strings.Repeat("é", 502) + "..."
	if got := letters[0].Reason; got != want {
		t.Errorf("got the reason %.1100q, want %q", got, want)
	}
}

// RequireReadmeShows checks that output is the first text block of the package's README.md.
func RequireReadmeShows(t *testing.T, output string) {
	t.Helper()
	readme, err := os.ReadFile("README.md")
	Must(t, err)
	block := regexp.MustCompile("(?s)```text\n(.*?)```").FindSubmatch(readme)
	if block == nil || string(block[1]) != output {
		t.Errorf("README.md does not show the output:\n%s", output)
	}
}
