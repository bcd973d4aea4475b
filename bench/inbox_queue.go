package main

import (
	"context"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
)

// inboxQueue is the inbox's side of the comparison with River.
type inboxQueue struct {
	db      *gorm.DB
	workers int
}

func (q inboxQueue) add(events []string) error {
	in, err := inbox.New(q.db, inbox.Config{})
	if err != nil {
		return err
	}
	return q.db.Transaction(func(tx *gorm.DB) error {
		for _, event := range events {
			if err := in.Add(tx, inbox.Message{Source: source, ID: event, Body: payload}); err != nil {
				return err
			}
		}
		return nil
	})
}

func (q inboxQueue) startHandlers(handle func(tx *gorm.DB, event string) error) (stop func() error, err error) {
	in, err := inbox.New(q.db, inbox.Config{Workers: q.workers})
	if err != nil {
		return nil, err
	}
	in.Handle(source, func(tx *gorm.DB, m inbox.Message) error { return handle(tx, m.ID) })
	return runInbox(context.Background(), in), nil
}

func (q inboxQueue) startCalls(call func(event string)) (stop func() error, err error) {
	in, err := inbox.New(q.db, inbox.Config{Workers: q.workers})
	if err != nil {
		return nil, err
	}
	in.HandleExternal(source, func(_ context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
		call(m.ID)
		return nil, nil
	})
	return runInbox(context.Background(), in), nil
}

func (q inboxQueue) unfinished() (jobs int64, err error) {
	err = q.db.Table(inboxTable).Count(&jobs).Error
	return jobs, err
}
