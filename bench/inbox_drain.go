package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
)

// inboxDrainRoundTrips counts the round trips of the workers, including their polls, and separately those of Add.
func (b *bench) inboxDrainRoundTrips() (*table, error) {
	t := &table{Title: "Round trips per message of a backlog", Columns: []string{"workers", "Add"}}
	pooled := network
	pooled.connections = inboxConnections
	return t, b.forEachFixture([]condition{pooled}, func(s *fixture) error {
		if err := s.migrateInbox(); err != nil {
			return err
		}
		messages := b.sampledMessages()
		counter := &tripCounter{fixture: s}
		perMessage := func(work func() error) float64 { return float64(counter.count(work)) / float64(messages) }
		for _, l := range s.libraries {
			var adding, working float64
			for range 2 { // The first round opens connections and prepares statements.
				adding = perMessage(func() error { return addMessages(l.db, messages) })
				working = perMessage(func() error { return s.drain(l.db, messages) })
			}
			t.add(l.name, exactly(working), exactly(adding))
		}
		return counter.err
	})
}

// sampledMessages returns the number of messages over which a count is averaged.
func (s size) sampledMessages() int { return 5 * s.deliveries }

// addMessages adds new messages one by one.
func addMessages(db *gorm.DB, messages int) error {
	in, err := inbox.New(db, inbox.Config{})
	if err != nil {
		return err
	}
	for range messages {
		if err := in.Add(db, inbox.Message{Source: source, ID: newEvent(), Body: payload}); err != nil {
			return err
		}
	}
	return nil
}

// drain runs an inbox with the default configuration until it has processed the given number of messages, and those that
// were running by then. It adds them all to the expected orders.
func (e *orderCounter) drain(db *gorm.DB, messages int) error {
	in, err := inbox.New(db, inbox.Config{})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	var p progress
	in.Handle(source, func(tx *gorm.DB, m inbox.Message) error {
		err := p.place(tx, m.ID)
		if p.count() >= messages {
			cancel()
		}
		return err
	})
	stop := runInbox(ctx, in)
	err = errors.Join(p.require(messages), stop())
	e.placed += p.count()
	return err
}

// progress counts the orders that handlers have written, or the calls in a callLog.
type progress struct{ written atomic.Int64 }

func (p *progress) count() int { return int(p.written.Load()) }

func (p *progress) place(tx *gorm.DB, event string) error {
	err := placeOrder(tx, event)
	if err == nil {
		p.written.Add(1)
	}
	return err
}

// require waits until the count has reached orders. It fails if the count does not change for stallLimit.
func (p *progress) require(orders int) error {
	seen := p.count()
	changed := time.Now()
	for seen < orders {
		if time.Since(changed) >= stallLimit {
			return fmt.Errorf("the workers stalled for %v after %d of %d messages", stallLimit, seen, orders)
		}
		time.Sleep(time.Millisecond)
		if current := p.count(); current > seen {
			seen = current
			changed = time.Now()
		}
	}
	return nil
}
