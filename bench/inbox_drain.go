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
		sources := sourceNames(1)
		messages := b.sampledMessages()
		counter := &tripCounter{fixture: s}
		perMessage := func(work func() error) float64 { return float64(counter.count(work)) / float64(messages) }
		for _, l := range s.libraries {
			var adding, working float64
			for range 2 { // The first round opens connections and prepares statements.
				adding = perMessage(func() error { return addMessages(l.db, sources, messages) })
				working = perMessage(func() error { return s.drain(l.db, sources, messages) })
			}
			t.add(l.name, exactly(working), exactly(adding))
		}
		return counter.err
	})
}

// sampledMessages returns the number of messages over which a count is averaged.
func (s size) sampledMessages() int { return 5 * s.deliveries }

func sourceNames(n int) []string {
	sources := make([]string, n)
	for i := range sources {
		sources[i] = fmt.Sprint("source", i)
	}
	return sources
}

// addMessages distributes new messages evenly over the sources.
func addMessages(db *gorm.DB, sources []string, messages int) error {
	in, err := inbox.New(db, inbox.Config{})
	if err != nil {
		return err
	}
	for i := range messages {
		if err := in.Add(db, newMessage(sources[i%len(sources)])); err != nil {
			return err
		}
	}
	return nil
}

func newMessage(source string) inbox.Message {
	return inbox.Message{Source: source, ID: newEvent(), Body: payload}
}

// drain runs an inbox with the default configuration until it has processed the given number of messages, and those that
// were running by then. It adds them all to the expected orders.
func (e *orderCounter) drain(db *gorm.DB, sources []string, messages int) error {
	in, err := inbox.New(db, inbox.Config{})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	var p progress
	for _, source := range sources {
		in.Handle(source, func(tx *gorm.DB, m inbox.Message) error {
			err := p.handle(tx, m)
			if p.count() >= messages {
				cancel()
			}
			return err
		})
	}
	stop := runInbox(ctx, in)
	err = errors.Join(p.require(messages), stop())
	e.placed += p.count()
	return err
}

// progress counts the orders that handlers have written, or the calls in a callLog.
type progress struct{ written atomic.Int64 }

func (p *progress) count() int { return int(p.written.Load()) }

func (p *progress) handle(tx *gorm.DB, m inbox.Message) error { return p.place(tx, m.ID) }

func (p *progress) place(tx *gorm.DB, event string) error {
	err := placeOrder(tx, event)
	if err == nil {
		p.written.Add(1)
	}
	return err
}

// waitFor returns the count once it has reached orders, or has not changed for idleLimit.
func (p *progress) waitFor(orders int, idleLimit time.Duration) int {
	seen := p.count()
	changed := time.Now()
	for seen < orders && time.Since(changed) < idleLimit {
		time.Sleep(time.Millisecond)
		if current := p.count(); current > seen {
			seen = current
			changed = time.Now()
		}
	}
	return seen
}

// require is like waitFor, but fails if the workers stall.
func (p *progress) require(orders int) error {
	if written := p.waitFor(orders, stallLimit); written < orders {
		return fmt.Errorf("the workers stalled for %v after %d of %d messages", stallLimit, written, orders)
	}
	return nil
}
