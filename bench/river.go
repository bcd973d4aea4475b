package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"slices"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverdatabasesql"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// tunedRiver has the settings that are the fastest in the benchmark river-settings.
var tunedRiver = riverSettings{cooldown: time.Millisecond, pollInterval: time.Millisecond, native: true}

// riverSettings are the settings that affect River's throughput. Its workers always use database/sql, because they share
// their transaction with GORM.
type riverSettings struct {
	cooldown     time.Duration
	pollInterval time.Duration
	// native adds a pgx pool, through which jobs are inserted and the workers use LISTEN.
	native bool
}

func (r riverSettings) String() string {
	driver := "database/sql"
	if r.native {
		driver = "pgx with LISTEN"
	}
	return fmt.Sprintf("%s, cooldown %v, poll %v", driver, r.cooldown, r.pollInterval)
}

// compareRiverSettings measures River's throughput with a range of settings, including its defaults.
func (b *bench) compareRiverSettings() (*table, error) {
	t := &table{Title: "River's settings", Columns: []string{"events/s", "÷ tuned", "CPU per event, ms"}}
	candidates := []riverSettings{{cooldown: river.FetchCooldownDefault, pollInterval: river.FetchPollIntervalDefault, native: true}}
	for _, native := range []bool{false, true} {
		for _, cooldown := range []time.Duration{time.Millisecond, 3 * time.Millisecond, 10 * time.Millisecond} {
			candidates = append(candidates, riverSettings{cooldown: cooldown, pollInterval: cooldown, native: native})
		}
	}
	return t, b.forEachPostgres([]condition{inboxLocal}, func(s *fixture) error {
		if err := migrateRiver(s.pools[0]); err != nil {
			return err
		}
		contenders := make([]*contender, len(candidates))
		for i, settings := range candidates {
			contenders[i] = &contender{name: settings.String(), start: settings.receiver(s, withKey, inboxWorkers)}
		}
		rates, err := b.compareReceivers(s, s.libraries[0].db, contenders)
		if err != nil {
			return err
		}
		tuned := rates[slices.Index(candidates, tunedRiver)]
		for i, c := range contenders {
			t.add(c.name, spreadOf(rates[i]), ratio(rates[i], tuned), c.cpuPerEvent())
		}
		return nil
	})
}

func migrateRiver(pool *sql.DB) error {
	migrator, err := rivermigrate.New(riverdatabasesql.New(pool), &rivermigrate.Config{Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		return err
	}
	_, err = migrator.Migrate(context.Background(), rivermigrate.DirectionUp, nil)
	return err
}

// webhookJob holds the arguments of a job.
type webhookJob struct {
	Event webhook.Event `json:"event"`
}

// Kind implements river.JobArgs.
func (webhookJob) Kind() string { return "webhook" }

// jobTransaction calls work in the transaction that processes an event.
type jobTransaction func(db *gorm.DB, sender webhook.Sender, event webhook.Event, work func(*gorm.DB, *sql.Tx) error) error

// withKey has the inbox's guarantee: a redelivered event is not reprocessed.
func withKey(db *gorm.DB, sender webhook.Sender, event webhook.Event, work func(*gorm.DB, *sql.Tx) error) error {
	_, err := webhook.Process(db, sender, event, func(tx *gorm.DB) error {
		transaction, err := idempotency.Tx(tx)
		if err != nil {
			return err
		}
		return work(tx, transaction)
	})
	return err
}

// withoutKey would process every redelivery.
func withoutKey(db *gorm.DB, _ webhook.Sender, _ webhook.Event, work func(*gorm.DB, *sql.Tx) error) error {
	return db.Transaction(func(tx *gorm.DB) error {
		transaction, ok := tx.Statement.ConnPool.(*sql.Tx)
		if !ok {
			return fmt.Errorf("the transaction is a %T, not a *sql.Tx", tx.Statement.ConnPool)
		}
		return work(tx, transaction)
	})
}

// receiver returns an inbox that is built on River. Each job is completed in its handler's transaction.
func (r riverSettings) receiver(s *fixture, transact jobTransaction, maxWorkers int) receiverFunc {
	sender := webhook.Stripe(signingSecret)
	return func(ctx context.Context, db *gorm.DB, handle eventHandler) (receiver, error) {
		workers := river.NewWorkers()
		river.AddWorker(workers, river.WorkFunc(func(ctx context.Context, job *river.Job[webhookJob]) error {
			return transact(db.WithContext(ctx), sender, job.Args.Event, func(tx *gorm.DB, transaction *sql.Tx) error {
				if err := handle(tx, job.Args.Event); err != nil {
					return err
				}
				_, err := river.JobCompleteTx[*riverdatabasesql.Driver](ctx, transaction, job)
				return err
			})
		}))
		pool, err := db.DB()
		if err != nil {
			return receiver{}, err
		}
		// The client's own cooldown limits how often an insert sends NOTIFY, which is wasted without a listener.
		notifyInterval := time.Second
		start := startOnSQL
		if r.native {
			notifyInterval = r.cooldown
			start = s.startOnPgx
		}
		queue := river.QueueConfig{MaxWorkers: maxWorkers, FetchCooldown: r.cooldown, FetchPollInterval: r.pollInterval}
		client, err := start(ctx, pool, &river.Config{
			FetchCooldown: notifyInterval,
			Logger:        slog.New(slog.DiscardHandler),
			Queues:        map[string]river.QueueConfig{river.QueueDefault: queue},
			Workers:       workers,
		})
		if err != nil {
			return receiver{}, err
		}
		return receiver{endpoint: webhook.Accept(db, sender, client.insert), stop: client.stop}, nil
	}
}

// riverEndpoint stores events without processing them.
func riverEndpoint(db *gorm.DB) (http.Handler, error) {
	pool, err := db.DB()
	if err != nil {
		return nil, err
	}
	client, err := river.NewClient(riverdatabasesql.New(pool), &river.Config{Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		return nil, err
	}
	return webhook.Accept(db, webhook.Stripe(signingSecret), insertWith(client)), nil
}

// riverClient is a running River client.
type riverClient struct {
	insert func(context.Context, webhook.Event) error
	stop   func() error
}

func startOnSQL(ctx context.Context, pool *sql.DB, config *river.Config) (riverClient, error) {
	client, err := river.NewClient(riverdatabasesql.New(pool), config)
	if err != nil {
		return riverClient{}, err
	}
	return riverClient{insert: insertWith(client), stop: func() error { return client.Stop(ctx) }}, client.Start(ctx)
}

func (s *fixture) startOnPgx(ctx context.Context, pool *sql.DB, config *river.Config) (riverClient, error) {
	native, err := s.pgxPool(ctx)
	if err != nil {
		return riverClient{}, err
	}
	client, workErr := river.NewClient(riverdatabasesql.NewWithPgxListener(pool, native), config)
	inserter, insertErr := river.NewClient(riverpgxv5.New(native), &river.Config{FetchCooldown: config.FetchCooldown, Logger: config.Logger})
	if err := errors.Join(workErr, insertErr); err != nil {
		return riverClient{}, err
	}
	return riverClient{insert: insertWith(inserter), stop: func() error { return client.Stop(ctx) }}, client.Start(ctx)
}

func insertWith[Tx any](client *river.Client[Tx]) func(context.Context, webhook.Event) error {
	return func(ctx context.Context, event webhook.Event) error {
		_, err := client.Insert(ctx, webhookJob{Event: event}, nil)
		return err
	}
}

// pgxPool opens the fixture's pgx pool on first use, so that its connections last for all rounds.
func (s *fixture) pgxPool(ctx context.Context) (*pgxpool.Pool, error) {
	if s.pgx != nil {
		return s.pgx, nil
	}
	config, err := pgxpool.ParseConfig(s.dialector().(*postgres.Dialector).DSN)
	if err != nil {
		return nil, err
	}
	config.MaxConns = inboxSenders + 1
	s.pgx, err = pgxpool.NewWithConfig(ctx, config)
	return s.pgx, err
}
