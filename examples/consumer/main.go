// Command consumer processes messages that may be delivered more than once. See README.md. It imports only the
// library's public packages, GORM, Watermill, errgroup and the example shop.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"golang.org/x/sync/errgroup"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/examples/shop"
)

// consume places an order for each message. A failed message is retried up to 5 times. If a retry cannot succeed, the
// message goes to the dead letter queue immediately.
func consume(db *gorm.DB, queue *gochannel.GoChannel) (*message.Router, error) {
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	if err != nil {
		return nil, err
	}
	deadLetters, err := middleware.PoisonQueue(queue, "dead-letters")
	if err != nil {
		return nil, err
	}
	retry := middleware.Retry{
		MaxRetries: 5, InitialInterval: 10 * time.Millisecond,
		ShouldRetry: func(failed middleware.RetryParams) bool { return idempotency.Retryable(failed.Err) },
	}
	router.AddMiddleware(deadLetters, retry.Middleware, middleware.Recoverer)
	service := shop.NewService(db)
	router.AddConsumerHandler("orders", "orders", queue, func(m *message.Message) error {
		_, err := idempotency.Do(db.WithContext(m.Context()), "orders", m.UUID, m.Payload, func(tx *gorm.DB) error {
			var order shop.Order
			if err := json.Unmarshal(m.Payload, &order); err != nil {
				return err
			}
			return service.Place(tx.Statement.Context, &order)
		})
		return err
	})
	return router, nil
}

// run publishes 25 orders 4 times each, and then reuses an ID with a different payload. It returns the reason for the
// resulting dead letter.
func run(ctx context.Context, db *gorm.DB) (dead string, err error) {
	queue := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})
	defer func() { err = errors.Join(err, queue.Close()) }()
	letters, err := queue.Subscribe(ctx, "dead-letters")
	if err != nil {
		return "", err
	}
	router, err := consume(db, queue)
	if err != nil {
		return "", err
	}
	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(ctx) }()
	<-router.Running()

	var senders errgroup.Group
	for n := range 25 * 4 {
		senders.Go(func() error {
			return queue.Publish("orders", message.NewMessage(fmt.Sprint("order-", n%25), []byte(`{"article": "tea", "quantity": 2}`)))
		})
	}
	if err := senders.Wait(); err != nil {
		return "", err
	}
	senders.Go(func() error {
		return queue.Publish("orders", message.NewMessage("order-0", []byte(`{"article": "tea", "quantity": 2000}`)))
	})
	letter := <-letters
	letter.Ack()
	return letter.Metadata.Get(middleware.ReasonForPoisonedKey), errors.Join(senders.Wait(), router.Close(), <-stopped)
}

func main() {
	db, err := shop.Open(idempotency.Config{})
	if err != nil {
		log.Fatal(err)
	}
	dead, err := run(context.Background(), db)
	if err != nil {
		log.Fatal(err)
	}
	var orders int64
	if err := db.Model(&shop.Order{}).Count(&orders).Error; err != nil {
		log.Fatal(err)
	}
	fmt.Printf("25 messages, each delivered 4 times: %d orders\ndead letter: %s\n", orders, dead)
	for range 2 {
		consumeBatch(db, imports(1000))
	}
	placed := orders
	if err := db.Model(&shop.Order{}).Count(&orders).Error; err != nil {
		log.Fatal(err)
	}
	fmt.Printf("a batch of 1000 messages, delivered twice: %d orders\n", orders-placed)
}
