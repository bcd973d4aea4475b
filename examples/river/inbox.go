package main

import (
	"context"
	"database/sql"
	"net/http"
	"time"

	"github.com/riverqueue/river"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// Delivery holds the arguments of a job that processes a webhook event.
type Delivery struct {
	Event webhook.Event `json:"event"`
}

// Kind implements river.JobArgs. A second provider needs its own type and kind.
func (Delivery) Kind() string { return "delivery" }

// Inbox stores a provider's events as jobs, and is the worker for those jobs.
type Inbox struct {
	river.WorkerDefaults[Delivery]

	gormDB *gorm.DB
	sender webhook.Sender
	handle func(tx *gorm.DB, event webhook.Event) error
}

// Endpoint verifies a request, and responds once its job is stored. It claims no key, so every delivery gets a job, and
// a redelivery can recover an event whose job has failed.
func (in *Inbox) Endpoint(jobs *river.Client[*sql.Tx]) http.Handler {
	return webhook.Accept(in.gormDB, in.sender, func(ctx context.Context, event webhook.Event) error {
		_, err := jobs.Insert(ctx, Delivery{Event: event}, nil)
		return err
	})
}

// Work implements river.Worker. The event's key makes its writes commit once, however many jobs and attempts it has.
func (in *Inbox) Work(ctx context.Context, job *river.Job[Delivery]) error {
	event := job.Args.Event
	_, err := webhook.Process(in.gormDB.WithContext(ctx), in.sender, event, func(tx *gorm.DB) error { return in.handle(tx, event) })
	return jobResult(err, time.Since(job.CreatedAt))
}

// NextRetry retries sooner than River's default, so that the example finishes quickly.
func (*Inbox) NextRetry(*river.Job[Delivery]) time.Time { return time.Now().Add(time.Second) }

// maxPause is the age from which every attempt of a job counts, so that no job is snoozed forever.
const maxPause = time.Hour

// jobResult translates the error of webhook.Process for River.
func jobResult(err error, age time.Duration) error {
	decision := idempotency.Decide(err)
	switch {
	case decision == idempotency.Ack:
		return nil
	case decision == idempotency.DeadLetter:
		return river.JobCancel(err)
	case decision == idempotency.Pause && age < maxPause:
		return river.JobSnooze(time.Second)
	}
	return err
}
