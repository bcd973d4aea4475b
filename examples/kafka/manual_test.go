package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/examples/internal/queuedemo"
	"github.com/gorm-idempotency/idempotency/examples/internal/queuetest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// These tests run the advice of docs/queues.md on kfake.

// printedMaxAttempts is the limit in the manual's function finish.
const printedMaxAttempts = 5

// Order has no unique key that could hide a duplicate.
type Order struct {
	ID     uint `json:"-"`
	Number int  `json:"number"`
}

// panickingNumber is the number of an order that has a bug in its hook.
const panickingNumber = 13

// BeforeCreate fails for a negative number, with an error that counts as an attempt. It panics for panickingNumber.
func (o *Order) BeforeCreate(*gorm.DB) error {
	if o.Number == panickingNumber {
		panic("a bug")
	}
	if o.Number < 0 {
		return errors.New("negative number")
	}
	return nil
}

// Message is the manual's message, for a record of Kafka.
type Message struct {
	EventID string
	Body    []byte

	StoreDeadLetter func(ctx context.Context, reason error) error

	// Ack commits the record's offset.
	Ack func()
}

// These methods leave the record uncommitted, which is enough for a broker that redelivers single messages.

func (Message) RetryLater()             {}
func (Message) RetryOrDeadLetter(error) {}
func (Message) DeadLetter(error)        {}

func commitOffsets(messages []Message) {
	for _, message := range messages {
		message.Ack()
	}
}

// pollHandler handles the records of one poll. After an error, the consumer stops.
type pollHandler func(ctx context.Context, gormDB *gorm.DB, messages []Message) error

func finishEach(ctx context.Context, gormDB *gorm.DB, messages []Message) error {
	for _, message := range messages {
		if err := finish(ctx, idempotency.Wrap(gormDB), message); err != nil {
			return err
		}
		message.Ack()
	}
	return nil
}

func ackOrRetryEach(ctx context.Context, gormDB *gorm.DB, messages []Message) error {
	for _, message := range messages {
		ackOrRetry(message, process(ctx, idempotency.Wrap(gormDB), message))
	}
	return nil
}

// printedConsumer is a broker whose consumer runs the manual's code.
type printedConsumer struct {
	*broker

	handle pollHandler

	// handled counts the records of the polls that handle has finished.
	handled atomic.Int64
}

func (p *printedConsumer) Consume(ctx context.Context, gormDB *gorm.DB) error {
	client, err := kgo.NewClient(kgo.SeedBrokers(p.addresses...), kgo.ConsumerGroup(group), kgo.ConsumeTopics(paymentsTopic), kgo.DisableAutoCommit())
	if err != nil {
		return err
	}
	defer client.Close()
	example := &consumer{client: client, deadLetterTopic: deadLettersTopic} // It commits even during a shutdown.
	for ctx.Err() == nil {
		var messages []Message
		for record := range client.PollFetches(ctx).RecordsAll() {
			messages = append(messages, Message{
				EventID:         header(record, idHeader),
				Body:            record.Value,
				StoreDeadLetter: func(ctx context.Context, reason error) error { return example.deadLetter(ctx, record, reason) },
				Ack:             func() { example.commit(ctx, []*kgo.Record{record}) },
			})
		}
		if err := p.handle(ctx, gormDB, messages); err != nil {
			if errors.Is(err, context.Canceled) {
				return nil
			}
			return err
		}
		p.handled.Add(int64(len(messages)))
	}
	return nil
}

// shop is a topic of orders, its consumer and a database that can be stopped.
type shop struct {
	*printedConsumer

	t            *testing.T
	cluster      *kfake.Cluster
	gormDB       *gorm.DB
	stopDatabase func() (restart func())

	// pauses counts the calls that have ended with Pause.
	pauses atomic.Int64
}

func newShop(t *testing.T, handle pollHandler) *shop {
	t.Helper()
	b, cluster := startBroker(t)
	s := &shop{printedConsumer: &printedConsumer{broker: b, handle: handle}, t: t, cluster: cluster}
	countPauses := func(ctx context.Context, _ idempotency.Call) (context.Context, func(error)) {
		return ctx, func(err error) {
			if idempotency.Decide(err) == idempotency.Pause {
				s.pauses.Add(1)
			}
		}
	}
	s.gormDB, s.stopDatabase = queuetest.OpenStoppable(t, idempotency.Config{Trace: countPauses})
	queuetest.Must(t, s.gormDB.AutoMigrate(&Order{}))
	return s
}

// publish sends the orders to one partition.
func (s *shop) publish(numbers ...int) {
	s.t.Helper()
	for _, number := range numbers {
		s.publishRecord(fmt.Sprint("order-", number), fmt.Sprintf(`{"number":%d}`, number))
	}
}

func (s *shop) publishRecord(id, body string) {
	s.t.Helper()
	queuetest.Must(s.t, s.Publish(s.t.Context(), []queuedemo.Message{{ID: id, Account: "account-0", Body: []byte(body)}}))
}

func (s *shop) awaitMorePauses(count int64) {
	s.t.Helper()
	want := s.pauses.Load() + count
	queuetest.Await(s.t, "the consumer pauses", func() bool { return s.pauses.Load() >= want })
}

func (s *shop) drain() {
	s.t.Helper()
	queuetest.Must(s.t, queuedemo.Drain(queuetest.Context(s.t), s))
}

func (s *shop) requireOrders(want ...int) {
	s.t.Helper()
	var numbers []int
	queuetest.Must(s.t, s.gormDB.Model(&Order{}).Order("id").Pluck("number", &numbers).Error)
	if !slices.Equal(numbers, want) {
		s.t.Fatalf("got the orders %v, want %v", numbers, want)
	}
}

func (s *shop) requireDeadLetters(want ...string) {
	s.t.Helper()
	var ids []string
	for _, letter := range queuetest.DeadLetters(s.t, s) {
		ids = append(ids, letter.ID)
	}
	if !slices.Equal(ids, want) {
		s.t.Fatalf("got the dead letters %q, want %q", ids, want)
	}
}

func (s *shop) requireBacklog(want int) {
	s.t.Helper()
	if backlog := queuetest.Backlog(s.t, s); backlog != want {
		s.t.Fatalf("%d records are uncommitted, want %d", backlog, want)
	}
}

func eachKafkaRecipe(t *testing.T, test func(t *testing.T, s *shop)) {
	t.Helper()
	for name, handle := range map[string]pollHandler{"records": finishEach, "batches": finishBatch} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) { test(t, newShop(t, handle)) })
		})
	}
}

func TestCodeIsAsPrinted(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../../docs/queues.md")
	queuetest.Must(t, err)
	source, err := os.ReadFile("printed_test.go")
	queuetest.Must(t, err)
	collapseSpace := func(code []byte) string { return strings.Join(strings.Fields(string(code)), " ") }
	blocks := regexp.MustCompile("(?s)```go\n(.*?)```").FindAllSubmatch(page, -1)
	if len(blocks) == 0 {
		t.Fatal("the page has no code")
	}
	for _, block := range blocks {
		if !strings.Contains(collapseSpace(source), collapseSpace(block[1])) {
			t.Errorf("printed_test.go lacks this block:\n%s", block[1])
		}
	}
}

func TestPrintedConsumerLosesNoRecordInAnOutage(t *testing.T) {
	t.Parallel()
	eachKafkaRecipe(t, func(t *testing.T, s *shop) {
		s.publish(1, 2)
		shutDown := queuetest.Start(t, s, s.gormDB)
		s.drain()

		restart := s.stopDatabase()
		s.publish(3, 2, 4, 3)
		s.awaitMorePauses(printedMaxAttempts + 2) // One of them can be the batch's.
		shutDown()
		s.requireBacklog(4)

		queuetest.Start(t, s, s.gormDB)
		s.awaitMorePauses(1)
		restart()
		s.publish(5, 1)
		s.drain()
		s.requireOrders(1, 2, 3, 4, 5)
		s.requireDeadLetters()
	})
}

func TestPrintedConsumerWaitsUntilADeadLetterIsStored(t *testing.T) {
	t.Parallel()
	eachKafkaRecipe(t, func(t *testing.T, s *shop) {
		fault := s.cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Produce}, Topic: deadLettersTopic, Err: kerr.InvalidRecord, Count: -1})
		s.publishRecord("malformed", "{")
		s.publish(1, -1, 2)
		queuetest.Start(t, s, s.gormDB)
		queuetest.Must(t, fault.Wait(queuetest.Context(t), 2))
		s.requireOrders()
		s.requireBacklog(4)

		fault.Remove()
		s.drain()
		s.requireOrders(1, 2)
		s.requireDeadLetters("malformed", "order--1")
	})
}

func TestPrintedConsumerDeadLettersARecordThatPanics(t *testing.T) {
	t.Parallel()
	eachKafkaRecipe(t, func(t *testing.T, s *shop) {
		s.publish(1, panickingNumber, 2)
		queuetest.Start(t, s, s.gormDB)
		s.drain()
		s.requireOrders(1, 2)
		s.requireDeadLetters(fmt.Sprint("order-", panickingNumber))
	})
}

// This is the mistake that the page warns of.
func TestNextCommitSkipsARecordThatAckOrRetryLeavesUncommitted(t *testing.T) {
	t.Parallel()
	for name, handle := range map[string]pollHandler{
		"records": ackOrRetryEach,
		"batches": func(ctx context.Context, gormDB *gorm.DB, messages []Message) error {
			ackOrRetryBatch(ctx, gormDB, messages)
			return nil
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newShop(t, handle)
			restart := s.stopDatabase()
			s.publish(1)
			queuetest.Start(t, s, s.gormDB)
			queuetest.Await(t, "the first record is handled", func() bool { return s.handled.Load() == 1 })

			restart()
			s.publish(2)
			s.drain()
			s.requireOrders(2)
		})
	}
}
