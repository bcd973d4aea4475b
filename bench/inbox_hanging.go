package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
)

// healthyPerHanging is the number of healthy messages for each message of a hanging source.
const healthyPerHanging = 25

// outage has external sources whose calls hang, and one healthy source.
type outage struct {
	column          string
	hangingSources  int
	registerHealthy func(*inbox.Inbox, *progress)
}

var outages = []outage{
	{column: "Handle, 1 hanging, %", hangingSources: 1, registerHealthy: registerHandler},
	{column: "Handle, 20 hanging, %", hangingSources: 20, registerHealthy: registerHandler},
	{column: "HandleExternal, 1 hanging, %", hangingSources: 1, registerHealthy: registerExternal},
}

func registerHandler(in *inbox.Inbox, p *progress) { in.Handle(source, p.handle) }

func registerExternal(in *inbox.Inbox, p *progress) {
	in.HandleExternal(source, func(_ context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
		return func(tx *gorm.DB) error { return p.handle(tx, m) }, nil
	})
}

// inboxHanging measures the share of a healthy source's messages that are processed during each outage.
func (b *bench) inboxHanging() (*table, error) {
	t := &table{Title: "Healthy messages processed while external sources hang"}
	for _, o := range outages {
		t.Columns = append(t.Columns, o.column)
	}
	return t, b.forEachFixture([]condition{local}, func(s *fixture) error {
		shares := make([]spread, len(outages))
		for i, o := range outages {
			db, err := s.connectInbox(idempotency.Config{Table: fmt.Sprint("keys", i)})
			if err != nil {
				return err
			}
			var healthy progress
			percent, err := b.healthyPercent(db, o, &healthy)
			if err != nil {
				return err
			}
			s.placed += healthy.count()
			shares[i] = exactly(percent)
		}
		t.add(s.product.name, shares...)
		return nil
	})
}

func (s size) healthyPercent(db *gorm.DB, o outage, healthy *progress) (percent float64, err error) {
	in, err := inbox.New(db, inbox.Config{})
	if err != nil {
		return 0, err
	}
	o.registerHealthy(in, healthy)
	measuring, finish := context.WithCancel(context.Background())
	hanging := sourceNames(o.hangingSources)
	for _, name := range hanging {
		in.HandleExternal(name, func(ctx context.Context, _ string, _ inbox.Message) (func(*gorm.DB) error, error) {
			select {
			case <-ctx.Done():
			case <-measuring.Done():
			}
			return nil, errors.New("the service did not respond")
		})
	}
	stop := runInbox(measuring, in)
	defer func() {
		finish()
		err = errors.Join(err, stop())
	}()

	messages := 6 * s.deliveries
	arrivals := time.Tick(s.window / 50)
	for i := range messages {
		<-arrivals
		sources := []string{source}
		if i%healthyPerHanging == 0 {
			sources = append(sources, hanging...)
		}
		for _, name := range sources {
			if err := in.Add(db, newMessage(name)); err != nil {
				return 0, err
			}
		}
	}
	processed := healthy.waitFor(messages, 8*s.window)
	return 100 * float64(processed) / float64(messages), nil
}
