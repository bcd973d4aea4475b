package main

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/examples/internal/ledger"
	"github.com/gorm-idempotency/idempotency/examples/internal/queuedemo"
)

// Each stream has one subject, with the same name.
const (
	paymentsStream    = "payments"
	deadLettersStream = "payments-dead"
)

// broker implements queuedemo.Broker.
type broker struct {
	js       jetstream.JetStream
	payments jetstream.Consumer
}

// newBroker creates the streams and the durable consumer, unless they exist.
func newBroker(ctx context.Context, conn *nats.Conn) (*broker, error) {
	js, err := jetstream.New(conn)
	if err != nil {
		return nil, err
	}
	for _, name := range []string{paymentsStream, deadLettersStream} {
		if _, err := js.CreateStream(ctx, jetstream.StreamConfig{Name: name, Storage: jetstream.FileStorage}); err != nil {
			return nil, err
		}
	}
	payments, err := js.CreateConsumer(ctx, paymentsStream, jetstream.ConsumerConfig{
		Durable:    "ledger",
		AckPolicy:  jetstream.AckExplicitPolicy,
		AckWait:    5 * time.Second, // The messages of a crashed process are redelivered after this time.
		MaxDeliver: -1,
	})
	if err != nil {
		return nil, err
	}
	return &broker{js: js, payments: payments}, nil
}

func (b *broker) Consume(ctx context.Context, gormDB *gorm.DB) error {
	b.newConsumer(gormDB).run(ctx)
	return b.js.Conn().Flush() // Send the last acknowledgements.
}

func (b *broker) newConsumer(gormDB *gorm.DB) *consumer {
	return &consumer{
		db:                idempotency.Wrap(gormDB),
		source:            "payments",
		handle:            ledger.Record,
		messages:          b.payments,
		js:                b.js,
		deadLetterSubject: deadLettersStream,
	}
}

// Publish sets no Nats-Msg-Id, so the server stores every duplicate.
func (b *broker) Publish(ctx context.Context, messages []queuedemo.Message) error {
	for chunk := range slices.Chunk(messages, 500) {
		if err := b.publishChunk(ctx, chunk); err != nil {
			return err
		}
	}
	return nil
}

func (b *broker) publishChunk(ctx context.Context, messages []queuedemo.Message) error {
	var pending []jetstream.PubAckFuture
	for _, message := range messages {
		msg := nats.NewMsg(paymentsStream)
		msg.Data = message.Body
		if message.ID != "" {
			msg.Header.Set(idHeader, message.ID)
		}
		future, err := b.js.PublishMsgAsync(msg)
		if err != nil {
			return err
		}
		pending = append(pending, future)
	}
	for _, future := range pending {
		select {
		case <-future.Ok():
		case err := <-future.Err():
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

func (b *broker) Backlog(ctx context.Context) (int, error) {
	stream, err := b.js.Stream(ctx, paymentsStream)
	if err != nil {
		return 0, err
	}
	info, err := b.payments.Info(ctx)
	if err != nil {
		return 0, err
	}
	undelivered := stream.CachedInfo().State.LastSeq - info.Delivered.Stream
	return int(undelivered) + info.NumAckPending, nil //nolint:gosec // The stream is short.
}

func (b *broker) DeadLetters(ctx context.Context) ([]queuedemo.DeadLetter, error) {
	stream, err := b.js.Stream(ctx, deadLettersStream)
	if err != nil {
		return nil, err
	}
	var letters []queuedemo.DeadLetter
	for sequence := uint64(1); ; sequence++ {
		msg, err := stream.GetMsg(ctx, sequence)
		if errors.Is(err, jetstream.ErrMsgNotFound) {
			return letters, nil
		}
		if err != nil {
			return nil, err
		}
		letters = append(letters, queuedemo.DeadLetter{
			ID:     msg.Header.Get(idHeader),
			Body:   msg.Data,
			Reason: msg.Header.Get(reasonHeader),
			Origin: msg.Header.Get(originHeader),
		})
	}
}
