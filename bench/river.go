package main

import (
	"context"
	"encoding/json"
	"log/slog"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// riverPollInterval is the value in River's own benchmark. A backlog is fetched without waiting for a poll.
const riverPollInterval = 20 * time.Millisecond

// riverJob holds the arguments of a job.
type riverJob struct {
	ID   string          `json:"id"`
	Body json.RawMessage `json:"body"`
}

// Kind implements river.JobArgs.
func (riverJob) Kind() string { return source }

// riverQueue is River in its usual mode: it uses pgx, and completes jobs in batches after their workers have returned.
// It is stopped after the last job, so it completes its last batch without waiting for a timer.
type riverQueue struct {
	// db runs the handlers' transactions, and pool runs River's own statements.
	db      *gorm.DB
	pool    *pgxpool.Pool
	workers int
}

// openRiverPool opens a pool of the same size as the fixture's other pools.
func (s *fixture) openRiverPool() (*pgxpool.Pool, error) {
	config, err := pgxpool.ParseConfig(s.dialector().(*postgres.Dialector).DSN)
	if err != nil {
		return nil, err
	}
	config.MaxConns = int32(s.condition.connections) //nolint:gosec // The sizes are small constants.
	return pgxpool.NewWithConfig(context.Background(), config)
}

func migrateRiver(pool *pgxpool.Pool) error {
	migrator, err := rivermigrate.New(riverpgxv5.New(pool), &rivermigrate.Config{Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		return err
	}
	_, err = migrator.Migrate(context.Background(), rivermigrate.DirectionUp, nil)
	return err
}

func (q riverQueue) add(events []string) error {
	client, err := river.NewClient(riverpgxv5.New(q.pool), &river.Config{Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		return err
	}
	jobs := make([]river.InsertManyParams, len(events))
	for i, event := range events {
		jobs[i].Args = riverJob{ID: event, Body: payload}
	}
	_, err = client.InsertMany(context.Background(), jobs)
	return err
}

// startHandlers uses an idempotency key, because River retries a job whose process dies before its batch is completed.
func (q riverQueue) startHandlers(handle func(tx *gorm.DB, event string) error) (stop func() error, err error) {
	return q.start(func(ctx context.Context, job *river.Job[riverJob]) error {
		_, err := idempotency.Do(q.db.WithContext(ctx), source, job.Args.ID, job.Args.Body, func(tx *gorm.DB) error {
			return handle(tx, job.Args.ID)
		})
		return err
	})
}

func (q riverQueue) startCalls(call func(event string)) (stop func() error, err error) {
	return q.start(func(_ context.Context, job *river.Job[riverJob]) error {
		call(job.Args.ID)
		return nil
	})
}

func (q riverQueue) start(work func(context.Context, *river.Job[riverJob]) error) (stop func() error, err error) {
	workers := river.NewWorkers()
	river.AddWorker(workers, river.WorkFunc(work))
	client, err := river.NewClient(riverpgxv5.New(q.pool), &river.Config{
		FetchCooldown:     river.FetchCooldownMin, // The default allows each worker only ten jobs per second.
		FetchPollInterval: riverPollInterval,
		Logger:            slog.New(slog.DiscardHandler),
		Queues:            map[string]river.QueueConfig{river.QueueDefault: {MaxWorkers: q.workers}},
		Workers:           workers,
	})
	if err != nil {
		return nil, err
	}
	ctx := context.Background()
	return func() error { return client.Stop(ctx) }, client.Start(ctx)
}

func (q riverQueue) unfinished() (jobs int64, err error) {
	err = q.db.Table("river_job").Where("state <> 'completed'").Count(&jobs).Error
	return jobs, err
}
