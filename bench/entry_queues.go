package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// inbox times each message from its request to the commit of its handler.
func (t *trial) inbox() (sides, error) {
	q := t.startHandQueue(t.handleNext)
	baseline := standard.endpoint(func(_ http.ResponseWriter, r *http.Request, event string, body []byte) error {
		defer q.wake()
		return enqueue(t.hand.db.WithContext(r.Context()), event, body)
	})

	in, err := inbox.New(t.db, inbox.Config{Workers: 1})
	if err != nil {
		return sides{}, err
	}
	committed := make(outcomes, 1)
	library := in.Webhook(standard.largeSender(), func(tx *gorm.DB, event webhook.Event) error {
		return t.writeAndReport(tx, event.ID, committed)
	})
	t.cleanup(runInbox(context.Background(), in))
	return sides{baseline: q.committed.after(standard.post(t, baseline)), library: committed.after(standard.post(t, library))}, nil
}

// outbox times each message from the transaction that adds it to the commit of its result. The call takes no time.
func (t *trial) outbox() (sides, error) {
	q := t.startHandQueue(t.callNext)
	baseline := func(event string, body []byte) error {
		defer q.wake()
		return t.hand.db.Transaction(func(tx *gorm.DB) error { return enqueue(tx, event, body) })
	}

	in, err := inbox.New(t.db, inbox.Config{Workers: 1})
	if err != nil {
		return sides{}, err
	}
	committed := make(outcomes, 1)
	in.HandleExternal(source, func(_ context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
		return func(tx *gorm.DB) error { return t.writeAndReport(tx, m.ID, committed) }, nil
	})
	t.cleanup(runInbox(context.Background(), in))
	library := func(event string, body []byte) error {
		return t.db.Transaction(func(tx *gorm.DB) error { return in.Add(tx, inbox.Message{Source: source, ID: event, Body: body}) })
	}
	return sides{baseline: q.committed.after(t.call(baseline)), library: committed.after(t.call(library))}, nil
}

func (t *trial) writeAndReport(tx *gorm.DB, event string, committed outcomes) error {
	if err := t.write(tx, event); err != nil {
		return err
	}
	return idempotency.AfterCommit(tx, func(context.Context) { committed <- nil })
}

// outcomes receives a worker's result for each message.
type outcomes chan error

// after extends the deliveries of a side until the worker has finished them.
func (o outcomes) after(send side) side {
	return func(event string) func() error {
		deliver := send(event)
		return func() error {
			if err := deliver(); err != nil {
				return err
			}
			select {
			case err := <-o:
				return err
			case <-time.After(stallLimit):
				return fmt.Errorf("the message was not processed within %v", stallLimit)
			}
		}
	}
}

// queuedMessage is a row of the hand-written queue.
type queuedMessage struct {
	ID    uint `gorm:"primaryKey"`
	Event string
	Body  []byte
	// LeasedUntil is a Unix time.
	LeasedUntil int64
}

// handQueue is a hand-written worker. Its sender wakes it, so it never waits for a poll.
type handQueue struct {
	awake     chan struct{}
	committed outcomes
}

// startHandQueue starts a worker that calls processNext until the queue is empty, whenever it is woken.
func (t *trial) startHandQueue(processNext func() error) handQueue {
	q := handQueue{awake: make(chan struct{}, 1), committed: make(outcomes, 1)}
	var working sync.WaitGroup
	working.Go(func() {
		for range q.awake {
			if err := q.drain(processNext); err != nil {
				q.committed <- err
				return
			}
		}
	})
	t.cleanup(func() error {
		close(q.awake)
		working.Wait()
		return nil
	})
	return q
}

func (q handQueue) drain(processNext func() error) error {
	for {
		err := processNext()
		if errors.Is(err, gorm.ErrRecordNotFound) {
			return nil
		}
		if err != nil {
			return err
		}
		q.committed <- nil
	}
}

func (q handQueue) wake() {
	select {
	case q.awake <- struct{}{}:
	default:
	}
}

func enqueue(db *gorm.DB, event string, body []byte) error {
	return db.Exec("INSERT INTO queued_messages (event, body, leased_until) VALUES (?, ?, 0)", event, body).Error
}

// handleNext locks, processes and deletes a message in one transaction.
func (t *trial) handleNext() error {
	return t.hand.db.Transaction(func(tx *gorm.DB) error {
		m, err := lockNext(tx)
		if err != nil {
			return err
		}
		return t.finish(tx, m)
	})
}

// callNext leases a message first, because a call to another service must not hold a transaction.
func (t *trial) callNext() error {
	var m queuedMessage
	err := t.hand.db.Transaction(func(tx *gorm.DB) (err error) {
		m, err = lockNext(tx)
		if err != nil {
			return err
		}
		return tx.Exec("UPDATE queued_messages SET leased_until = ? WHERE id = ?", time.Now().Add(time.Minute).Unix(), m.ID).Error
	})
	if err != nil {
		return err
	}
	return t.hand.db.Transaction(func(tx *gorm.DB) error { return t.finish(tx, m) })
}

func lockNext(tx *gorm.DB) (m queuedMessage, err error) {
	const next = "SELECT id, event, body FROM queued_messages WHERE leased_until < ? ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED"
	err = tx.Raw(next, time.Now().Unix()).Take(&m).Error
	return m, err
}

func (t *trial) finish(tx *gorm.DB, m queuedMessage) error {
	if err := t.hand.claim(tx, m.Event, m.Body, func(tx *gorm.DB) error { return t.write(tx, m.Event) }); err != nil {
		return err
	}
	return tx.Exec("DELETE FROM queued_messages WHERE id = ?", m.ID).Error
}
