package main

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/examples/internal/queuedemo"
	"github.com/gorm-idempotency/idempotency/examples/internal/queuetest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestMain(m *testing.M) {
	queuetest.Main(m, func(ctx context.Context, url string) (queuedemo.Broker, error) {
		conn, err := nats.Connect(url)
		if err != nil {
			return nil, err
		}
		return newBroker(ctx, conn)
	})
}

func TestEachPaymentIsRecordedOnceDespiteFaults(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		b := startBroker(t)
		queuetest.SurviveFaults(t, b, b.js.Conn().ConnectedUrl())
	})
}

func TestBadMessagesAreDeadLetteredAndOthersProceed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) { queuetest.BadInput(t, startBroker(t)) })
}

func TestLongErrorIsCutInTheDeadLetter(t *testing.T) {
	t.Parallel()
	queuetest.LongError(t, startBroker(t))
}

func TestReadmeShowsTheOutput(t *testing.T) {
	t.Parallel()
	var out strings.Builder
	queuetest.Must(t, run(queuetest.Context(t), queuetest.Open(t), &out))
	queuetest.RequireReadmeShows(t, out.String())
}

func TestMessageIsNotAcknowledgedUntilItsDeadLetterIsStored(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	c := b.newConsumer(queuetest.Open(t))
	c.deadLetterSubject = "no-such-stream"
	ctx, shutDown := context.WithCancel(queuetest.Context(t))
	defer shutDown()
	handle := c.handle
	calls := 0
	c.handle = func(tx *gorm.DB, body []byte) error {
		calls++
		if calls == 2 {
			shutDown()
		}
		return handle(tx, body)
	}
	c.process(ctx, deliver(t, b, queuedemo.Message{ID: "tombstone"}))
	if calls != 2 {
		t.Fatalf("the handler ran %d times, want a retry after the failed dead letter", calls)
	}

	queuetest.Start(t, b, c.db.Unwrap())
	queuetest.Must(t, queuedemo.Drain(queuetest.Context(t), b))
	if letters := queuetest.DeadLetters(t, b); len(letters) != 1 {
		t.Errorf("got the dead letters %q, want the tombstone", letters)
	}
}

func TestCrashAfterDeadLetterLeavesOneCopy(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	gormDB := queuetest.Open(t)
	b.newConsumer(gormDB).process(queuetest.Context(t), lostAck{deliver(t, b, queuedemo.Message{ID: "tombstone"})})
	if len(queuetest.DeadLetters(t, b)) != 1 || queuetest.Backlog(t, b) != 1 {
		t.Fatal("want a dead letter whose message is not acknowledged")
	}

	queuetest.Start(t, b, gormDB)
	queuetest.Must(t, queuedemo.Drain(queuetest.Context(t), b))
	if letters := queuetest.DeadLetters(t, b); len(letters) != 1 {
		t.Errorf("got the dead letters %q, want one", letters)
	}
}

func TestPausedMessageIsKeptInProgress(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	gormDB := queuetest.Open(t)
	payment := queuedemo.Payment(0)
	rival := gormDB.Begin()
	defer rival.Rollback()
	_, err := idempotency.Do(rival, "payments", payment.ID, payment.Body, func(*gorm.DB) error { return nil })
	queuetest.Must(t, err)

	msg := &progressCounter{Msg: deliver(t, b, payment)}
	ctx := queuetest.Context(t)
	processed := make(chan struct{})
	go func() {
		defer close(processed)
		b.newConsumer(gormDB).process(ctx, msg)
	}()
	queuetest.Await(t, "the pause has lasted longer than AckWait", func() bool { return msg.calls.Load() > 3 })
	queuetest.Must(t, rival.Rollback().Error)
	<-processed
	queuetest.RequireRecordedOnce(t, gormDB, 1)
}

func startBroker(t *testing.T) *broker {
	t.Helper()
	url, stop, err := startServer()
	queuetest.Must(t, err)
	t.Cleanup(stop)
	conn, err := nats.Connect(url)
	queuetest.Must(t, err)
	t.Cleanup(conn.Close)
	b, err := newBroker(queuetest.Context(t), conn)
	queuetest.Must(t, err)
	return b
}

// deliver publishes a message and fetches it.
func deliver(t *testing.T, b *broker, message queuedemo.Message) jetstream.Msg {
	t.Helper()
	queuetest.Must(t, b.Publish(queuetest.Context(t), []queuedemo.Message{message}))
	msg, err := b.payments.Next()
	queuetest.Must(t, err)
	return msg
}

// lostAck is a message whose acknowledgement never reaches the server.
type lostAck struct{ jetstream.Msg }

func (lostAck) Ack() error { return nil }

type progressCounter struct {
	jetstream.Msg

	calls atomic.Int64
}

func (m *progressCounter) InProgress() error {
	m.calls.Add(1)
	return m.Msg.InProgress()
}
