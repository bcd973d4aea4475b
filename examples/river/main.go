// Command river is a shop that charges a card for each order, which is an external side effect. The endpoint stores the
// order and a job in one transaction, and a worker calls the bank. A second endpoint stores each event as a job, and
// processes it later. See README.md. It imports only the library's public packages, GORM, River and the example shop.
package main

import (
	"bytes"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"time"

	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverdatabasesql"
	"github.com/riverqueue/river/rivermigrate"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/examples/shop"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const secret = "whsec_example"

// Charge holds the arguments of a job.
type Charge struct {
	EventID string `json:"event_id"`
	Amount  int    `json:"amount"`
}

// Kind implements river.JobArgs.
func (Charge) Kind() string { return "charge" }

// Charger is the worker for Charge jobs. A job may run twice if its worker dies. The event ID lets the bank recognize
// the retry.
type Charger struct {
	river.WorkerDefaults[Charge]

	bank string
}

// Work implements river.Worker.
func (c *Charger) Work(ctx context.Context, job *river.Job[Charge]) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, c.bank, bytes.NewReader(job.EncodedArgs))
	if err != nil {
		return err
	}
	request.Header.Set("Idempotency-Key", job.Args.EventID)
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer func() { _ = response.Body.Close() }()
	if response.StatusCode != http.StatusOK {
		return errors.New(response.Status)
	}
	return nil
}

// NextRetry retries sooner than River's default, so that the example finishes quickly.
func (*Charger) NextRetry(*river.Job[Charge]) time.Time { return time.Now().Add(time.Second) }

// endpoint responds as soon as the order and its job are committed.
func endpoint(gormDB *gorm.DB, jobs *river.Client[*sql.Tx]) http.Handler {
	return webhook.Handler(gormDB, webhook.Stripe(secret), func(tx *gorm.DB, event webhook.Event) error {
		order := shop.Order{Customer: event.ID, Article: "tea", Quantity: 1}
		if err := tx.Create(&order).Error; err != nil {
			return err
		}
		transaction, err := idempotency.Tx(tx)
		if err != nil {
			return err
		}
		_, err = jobs.InsertTx(tx.Statement.Context, transaction, Charge{EventID: event.ID, Amount: 4200}, nil)
		return err
	})
}

// startWorkers migrates River's tables and starts the workers.
func startWorkers(ctx context.Context, gormDB *gorm.DB, workers *river.Workers) (*river.Client[*sql.Tx], error) {
	pool, err := gormDB.DB()
	if err != nil {
		return nil, err
	}
	pool.SetMaxOpenConns(20) // Otherwise a burst of deliveries could use up the server's connections.
	driver := riverdatabasesql.New(pool)
	migrator, err := rivermigrate.New(driver, nil)
	if err != nil {
		return nil, err
	}
	if _, err := migrator.Migrate(ctx, rivermigrate.DirectionUp, nil); err != nil {
		return nil, err
	}
	jobs, err := river.NewClient(driver, &river.Config{
		FetchPollInterval: 100 * time.Millisecond,
		Queues:            map[string]river.QueueConfig{river.QueueDefault: {MaxWorkers: 10}},
		Workers:           workers,

		// Keep the jobs that have failed. Their events were acknowledged, so the provider does not redeliver them.
		CancelledJobRetentionPeriod: -1,
		DiscardedJobRetentionPeriod: -1,
	})
	if err != nil {
		return nil, err
	}
	return jobs, jobs.Start(ctx)
}

// bank charges each key once. Every fifth request fails, some of them after the charge.
type bank struct {
	requests atomic.Int64
	charged  sync.Map
}

func (b *bank) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	n := b.requests.Add(1)
	if n%10 != 0 {
		b.charged.Store(r.Header.Get("Idempotency-Key"), true)
	}
	if n%5 == 0 {
		w.WriteHeader(http.StatusServiceUnavailable)
	}
}

func (b *bank) charges() (n int) {
	b.charged.Range(func(any, any) bool {
		n++
		return true
	})
	return n
}

// counts is the result of 25 payments, each of which Stripe has delivered 20 times.
type counts struct{ Orders, Jobs, Charges int }

func run(ctx context.Context, gormDB *gorm.DB) (counted counts, err error) {
	var b bank
	server := httptest.NewServer(&b)
	defer server.Close()
	workers := river.NewWorkers()
	river.AddWorker(workers, &Charger{bank: server.URL})
	jobs, err := startWorkers(ctx, gormDB, workers)
	if err != nil {
		return counted, err
	}
	defer func() { err = errors.Join(err, jobs.Stop(context.WithoutCancel(ctx))) }()
	handler := endpoint(gormDB, jobs)
	var deliveries sync.WaitGroup
	for n := range 25 * 20 {
		deliveries.Go(func() {
			for status := 0; status != http.StatusOK && ctx.Err() == nil; { // Retry as Stripe would.
				w := httptest.NewRecorder()
				handler.ServeHTTP(w, gormtest.Stripe(n%25, 1+n/25).Request(secret).WithContext(ctx))
				status = w.Code
			}
		})
	}
	deliveries.Wait()
	for ctx.Err() == nil {
		err := gormDB.Raw(`SELECT (SELECT count(*) FROM orders) AS orders, (SELECT count(*) FROM river_job) AS jobs,
			(SELECT count(*) FROM river_job WHERE state = 'completed') AS charges`).Scan(&counted).Error
		if err != nil || counted.Charges == counted.Jobs {
			counted.Charges = b.charges()
			return counted, err
		}
		time.Sleep(100 * time.Millisecond) // Wait for the workers.
	}
	return counted, context.Cause(ctx)
}

// runInbox delivers 30 GitHub events once each, and returns the number of their orders. Every third event fails on its
// first attempt.
func runInbox(ctx context.Context, gormDB *gorm.DB) (orders int64, err error) {
	const events = 30
	var failOnce sync.Map
	in := &Inbox{gormDB: gormDB, sender: webhook.GitHub(secret), handle: func(tx *gorm.DB, event webhook.Event) error {
		if err := tx.Create(&shop.Order{Customer: event.ID, Article: "sticker", Quantity: 1}).Error; err != nil {
			return err
		}
		if _, fails := failOnce.LoadAndDelete(event.ID); fails {
			return errors.New("out of stickers")
		}
		return nil
	}}
	workers := river.NewWorkers()
	river.AddWorker(workers, in)
	jobs, err := startWorkers(ctx, gormDB, workers)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, jobs.Stop(context.WithoutCancel(ctx))) }()
	handler := in.Endpoint(jobs)
	for n := range events {
		event := gormtest.GitHub(n)
		if n%3 == 0 {
			failOnce.Store(event.EventID, true)
		}
		w := httptest.NewRecorder()
		handler.ServeHTTP(w, event.Request(secret).WithContext(ctx))
		if w.Code != http.StatusOK {
			return 0, fmt.Errorf("the endpoint responded with %d", w.Code)
		}
	}
	for err == nil && orders < events {
		time.Sleep(100 * time.Millisecond) // Wait for the workers.
		err = gormDB.WithContext(ctx).Model(&shop.Order{}).Where("article = 'sticker'").Count(&orders).Error
	}
	return orders, err
}

func main() {
	gormDB, err := shop.Open(idempotency.Config{})
	if err != nil {
		log.Fatal(err)
	}
	counted, err := run(context.Background(), gormDB)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("25 payments, each delivered 20 times: %d orders, %d jobs, %d charges\n", counted.Orders, counted.Jobs, counted.Charges)
	orders, err := runInbox(context.Background(), gormDB)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("30 events, each delivered once, of which 10 fail at first: %d orders\n", orders)
}
