// Package queuedemo publishes sample messages to a broker, runs its consumer and prints the result. It imports GORM,
// errgroup, the library and other example packages, but no broker's client.
package queuedemo

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/examples/internal/ledger"
	"github.com/gorm-idempotency/idempotency/examples/shop"
)

// Broker is a connection to a broker that has a queue of payments and a queue of dead letters.
type Broker interface {
	// Publish returns when the broker has stored the messages, in order.
	Publish(ctx context.Context, messages []Message) error

	// Consume records payments in db until ctx is done.
	Consume(ctx context.Context, db *gorm.DB) error

	// Backlog returns the number of messages that have not been acknowledged.
	Backlog(ctx context.Context) (int, error)

	// DeadLetters returns all dead letters.
	DeadLetters(ctx context.Context) ([]DeadLetter, error)
}

// DeadLetter is a message that the consumer gave up on.
type DeadLetter struct {
	ID     string
	Body   []byte
	Reason string
	Origin string // Origin is the message's position in its queue.
}

// OpenDatabase opens the database in DATABASE_URL, or starts a temporary one, and creates the tables.
func OpenDatabase() (*gorm.DB, error) {
	db, err := shop.Open(idempotency.Config{})
	if err != nil {
		return nil, err
	}
	db.Logger = logger.Discard // The consumers log each failure themselves.
	return db, db.AutoMigrate(&ledger.Payment{})
}

// Run consumes healthy messages, their duplicates and bad messages, and prints the result to out.
func Run(ctx context.Context, broker Broker, db *gorm.DB, out io.Writer) error {
	payments := Payments(0, 1000)
	bad := BadMessages()
	if err := Process(ctx, broker, db, payments, slices.Concat(bad, payments)); err != nil {
		return err
	}

	var rows int64
	if err := db.WithContext(ctx).Model(&ledger.Payment{}).Count(&rows).Error; err != nil {
		return err
	}
	letters, err := broker.DeadLetters(ctx)
	if err != nil {
		return err
	}
	slices.SortStableFunc(letters, func(a, b DeadLetter) int { return strings.Compare(a.ID, b.ID) })

	fmt.Fprintf(out, "published %d payments twice, and %d bad messages\n", len(payments), len(bad))
	fmt.Fprintf(out, "recorded %d payments\n", rows)
	for _, letter := range letters {
		summary, _, _ := strings.Cut(letter.Reason, ", ")
		fmt.Fprintf(out, "dead letter %q: %s\n", letter.ID, summary)
	}
	return nil
}

// Process runs a consumer while it publishes the rounds of messages. Each round is consumed before the next begins.
func Process(ctx context.Context, broker Broker, db *gorm.DB, rounds ...[]Message) error {
	group, ctx := errgroup.WithContext(ctx)
	consuming, stop := context.WithCancel(ctx)
	defer stop()
	group.Go(func() error { return broker.Consume(consuming, db) })
	group.Go(func() error {
		defer stop()
		for _, messages := range rounds {
			if err := broker.Publish(ctx, messages); err != nil {
				return err
			}
			if err := Drain(ctx, broker); err != nil {
				return err
			}
		}
		return nil
	})
	return group.Wait()
}

// Drain waits until every message has been acknowledged.
func Drain(ctx context.Context, broker Broker) error {
	for {
		backlog, err := broker.Backlog(ctx)
		if err != nil || backlog == 0 {
			return err
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%d messages are not acknowledged: %w", backlog, ctx.Err())
		case <-time.After(50 * time.Millisecond):
		}
	}
}
