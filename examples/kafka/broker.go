package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/examples/internal/ledger"
	"github.com/gorm-idempotency/idempotency/examples/internal/queuedemo"
)

const (
	paymentsTopic    = "example-payments"
	deadLettersTopic = "example-payments-dead"
	group            = "example-ledger"
	partitionCount   = 4
)

// broker implements queuedemo.Broker.
type broker struct {
	addresses []string
	client    *kgo.Client
	admin     *kadm.Client
}

// connect creates the topics, unless they exist. The caller closes the broker's client.
func connect(ctx context.Context, addresses []string) (*broker, error) {
	client, err := kgo.NewClient(kgo.SeedBrokers(addresses...))
	if err != nil {
		return nil, err
	}
	admin := kadm.NewClient(client)
	for _, topic := range []string{paymentsTopic, deadLettersTopic} {
		const defaultReplication = -1
		_, err := admin.CreateTopic(ctx, partitionCount, defaultReplication, nil, topic)
		if err != nil && !errors.Is(err, kerr.TopicAlreadyExists) {
			client.Close()
			return nil, fmt.Errorf("create topic %s: %w", topic, err)
		}
	}
	return &broker{addresses: addresses, client: client, admin: admin}, nil
}

func (b *broker) Consume(ctx context.Context, gormDB *gorm.DB) error {
	payments := &consumer{
		gormDB:          gormDB,
		source:          "payments",
		handle:          ledger.RecordAll,
		topic:           paymentsTopic,
		deadLetterTopic: deadLettersTopic,
	}
	return payments.run(ctx,
		kgo.SeedBrokers(b.addresses...),
		kgo.ConsumerGroup(group),
		kgo.SessionTimeout(10*time.Second), // The partitions of a crashed process are reassigned after this time.
		kgo.HeartbeatInterval(time.Second),
	)
}

func (b *broker) Publish(ctx context.Context, messages []queuedemo.Message) error {
	records := make([]*kgo.Record, len(messages))
	for i, message := range messages {
		records[i] = &kgo.Record{Topic: paymentsTopic, Key: []byte(message.Account), Value: message.Body}
		if message.ID != "" {
			records[i].Headers = []kgo.RecordHeader{{Key: idHeader, Value: []byte(message.ID)}}
		}
	}
	return b.client.ProduceSync(ctx, records...).FirstErr()
}

func (b *broker) Backlog(ctx context.Context) (int, error) {
	ends, err := b.endOffsets(ctx, paymentsTopic)
	if err != nil {
		return 0, err
	}
	committed, err := b.admin.FetchOffsets(ctx, group)
	if err != nil && !errors.Is(err, kerr.GroupIDNotFound) {
		return 0, err
	}
	backlog := 0
	for partition, end := range ends {
		commit, _ := committed.Lookup(paymentsTopic, partition)
		backlog += int(end.Offset - max(commit.At, 0))
	}
	return backlog, nil
}

func (b *broker) DeadLetters(ctx context.Context) ([]queuedemo.DeadLetter, error) {
	records, err := b.readAll(ctx, deadLettersTopic)
	if err != nil {
		return nil, err
	}
	letters := make([]queuedemo.DeadLetter, len(records))
	for i, record := range records {
		letters[i] = queuedemo.DeadLetter{
			ID:     header(record, idHeader),
			Body:   record.Value,
			Reason: header(record, reasonHeader),
			Origin: header(record, originHeader),
		}
	}
	return letters, nil
}

// readAll returns the records that a topic has now, each partition's in order.
func (b *broker) readAll(ctx context.Context, topic string) ([]*kgo.Record, error) {
	unread, err := b.endOffsets(ctx, topic)
	if err != nil {
		return nil, err
	}
	starts, err := b.admin.ListStartOffsets(ctx, topic)
	if err := errors.Join(err, starts.Error()); err != nil {
		return nil, err
	}
	for partition, start := range starts[topic] {
		if start.Offset >= unread[partition].Offset {
			delete(unread, partition)
		}
	}

	reader, err := kgo.NewClient(kgo.SeedBrokers(b.addresses...), kgo.ConsumeTopics(topic))
	if err != nil {
		return nil, err
	}
	defer reader.Close()
	var records []*kgo.Record
	for len(unread) > 0 {
		fetches := reader.PollFetches(ctx)
		if err := fetches.Err(); err != nil {
			return nil, err
		}
		for record := range fetches.RecordsAll() {
			records = append(records, record)
			if record.Offset+1 >= unread[record.Partition].Offset {
				delete(unread, record.Partition)
			}
		}
	}
	return records, nil
}

func (b *broker) endOffsets(ctx context.Context, topic string) (map[int32]kadm.ListedOffset, error) {
	ends, err := b.admin.ListEndOffsets(ctx, topic)
	return ends[topic], errors.Join(err, ends.Error())
}
