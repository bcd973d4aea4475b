package main

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"golang.org/x/sync/errgroup"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const (
	processes      = 10
	processWorkers = 4
	// processConnections leaves a connection for each worker, and some for polls and maintenance.
	processConnections = processWorkers + 3
)

// inboxProcesses measures ten inboxes that share a backlog, on a network whose latency limits them.
func (b *bench) inboxProcesses() (*table, error) {
	t := &table{Title: fmt.Sprintf("A backlog shared by %d processes", processes), Columns: []string{
		"reservations per message", "events/s", "CPU %",
	}}
	distant := condition{id: network.id, name: fmt.Sprint(b.longDelay.Milliseconds(), " ms"), delay: b.longDelay, connections: processConnections}
	return t, b.forEachPostgres([]condition{distant}, func(s *fixture) error {
		c, err := newCluster(s)
		if err != nil {
			return err
		}
		rates, err := b.compare(func() (float64, error) { return c.drain(s.newEvents(10 * b.deliveries)) })
		if err != nil {
			return err
		}
		t.add(rowName(s.product.name, s.condition), spreadOf(c.reservations[1:]), spreadOf(rates[0]), spreadOf(c.cpuPercent[1:]))
		return nil
	})
}

// cluster has a pool for each simulated process.
type cluster struct {
	members []*gorm.DB
	// direct runs the statements that are not measured.
	direct *gorm.DB
	tracer reservationTracer
	// reservations, per message, and cpuPercent have an entry for each round. The first is the warm-up.
	reservations, cpuPercent []float64
}

func newCluster(s *fixture) (*cluster, error) {
	direct, pool, err := openPlain(s.directDialector(), 2)
	if err != nil {
		return nil, err
	}
	s.pools = append(s.pools, pool)
	if err := errors.Join(usePlugin(direct), s.migrateInbox()); err != nil {
		return nil, err
	}
	config, err := pgx.ParseConfig(s.dialector().(*postgres.Dialector).DSN)
	if err != nil {
		return nil, err
	}
	c := &cluster{direct: direct}
	config.Tracer = &c.tracer
	for range processes {
		db, err := s.connect(postgres.New(postgres.Config{Conn: stdlib.OpenDB(*config)}))
		if err != nil {
			return nil, err
		}
		if err := usePlugin(db); err != nil {
			return nil, err
		}
		c.members = append(c.members, db)
	}
	return c, nil
}

// reservationTracer counts the statements that try to reserve a message, including those that lose it to another inbox.
// A statement that several messages share counts once.
type reservationTracer struct{ sent atomic.Int64 }

// TraceQueryStart implements pgx.QueryTracer, which covers both Exec and Query.
func (r *reservationTracer) TraceQueryStart(ctx context.Context, _ *pgx.Conn, query pgx.TraceQueryStartData) context.Context {
	if strings.Contains(query.SQL, "attempts = attempts + 1") {
		r.sent.Add(1)
	}
	return ctx
}

// TraceQueryEnd implements pgx.QueryTracer.
func (*reservationTracer) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}

func (c *cluster) load(events []string) error {
	in, err := inbox.New(c.direct, inbox.Config{})
	if err != nil {
		return err
	}
	endpoint := in.Webhook(webhook.Stripe(signingSecret), func(*gorm.DB, webhook.Event) error { return nil })
	for _, event := range events {
		if err := serveOK(endpoint, signedRequest(event)); err != nil {
			return err
		}
	}
	return c.direct.Exec("VACUUM ANALYZE").Error
}

// drain processes a backlog, and returns the events per second. The rate excludes the first and the last tenth, in which
// workers start and run out of work.
func (c *cluster) drain(events []string) (float64, error) {
	if err := c.load(events); err != nil {
		return 0, err
	}
	before, err := readCPUTimes(c.direct)
	if err != nil {
		return 0, err
	}
	began := time.Now()
	starts, err := c.process(len(events))
	if err != nil {
		return 0, err
	}
	available := milliseconds(began) * float64(runtime.NumCPU())
	after, err := readCPUTimes(c.direct)
	c.cpuPercent = append(c.cpuPercent, 100*after.millisecondsSince(before)/available)
	c.reservations = append(c.reservations, float64(c.tracer.sent.Swap(0))/float64(len(events)))
	first := len(starts) / 10
	last := len(starts) - 1 - first
	return float64(last-first) / starts[last].Sub(starts[first]).Seconds(), err
}

// process runs the inboxes until they have processed the events. It returns the times at which handlers started, in order.
func (c *cluster) process(events int) (starts []time.Time, err error) {
	var p progress
	var recording sync.Mutex
	handle := func(tx *gorm.DB, event webhook.Event) error {
		recording.Lock()
		starts = append(starts, time.Now())
		recording.Unlock()
		return p.place(tx, event.ID)
	}
	ctx, cancel := context.WithCancel(context.Background())
	var running errgroup.Group
	for _, db := range c.members {
		running.Go(func() error {
			in, err := inbox.New(db, inbox.Config{Workers: processWorkers})
			if err != nil {
				return err
			}
			in.Webhook(webhook.Stripe(signingSecret), handle)
			return in.Run(ctx)
		})
	}
	err = p.require(events)
	cancel()
	err = errors.Join(err, running.Wait())
	return starts, err
}
