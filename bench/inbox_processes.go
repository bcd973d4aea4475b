package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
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

// inboxProcesses compares ten inboxes with ten River clients, on a network whose latency limits both.
func (b *bench) inboxProcesses() (*table, error) {
	t := &table{Title: fmt.Sprintf("A backlog shared by %d processes", processes), Columns: []string{
		"reservations per message", "inbox, events/s", "inbox ÷ River", "inbox, CPU %", "River, CPU %",
	}}
	distant := condition{id: network.id, name: fmt.Sprint(b.longDelay.Milliseconds(), " ms"), delay: b.longDelay, connections: processConnections}
	return t, b.forEachPostgres([]condition{distant}, func(s *fixture) error {
		c, err := newCluster(s)
		if err != nil {
			return err
		}
		inboxes := &fleet{cluster: c, newEndpoint: inboxEndpoint, start: inboxReceiver(processWorkers)}
		rivers := &fleet{cluster: c, newEndpoint: riverEndpoint, start: tunedRiver.receiver(s, withKey, processWorkers)}
		rates, err := b.compare(
			func() (float64, error) { return inboxes.drain(s.newEvents(10 * b.deliveries)) },
			func() (float64, error) { return rivers.drain(s.newEvents(10 * b.deliveries)) },
		)
		if err != nil {
			return err
		}
		t.add(rowName(s.product.name, s.condition), spreadOf(inboxes.reservations[1:]), spreadOf(rates[0]), ratio(rates[0], rates[1]),
			spreadOf(inboxes.cpuPercent[1:]), spreadOf(rivers.cpuPercent[1:]))
		return nil
	})
}

// inboxEndpoint stores events without processing them.
func inboxEndpoint(db *gorm.DB) (http.Handler, error) {
	in, err := inbox.New(db, inbox.Config{})
	if err != nil {
		return nil, err
	}
	return in.Webhook(webhook.Stripe(signingSecret), func(*gorm.DB, webhook.Event) error { return nil }), nil
}

// cluster has a pool for each simulated process.
type cluster struct {
	members []*gorm.DB
	// direct runs the statements that are not measured.
	direct *gorm.DB
	tracer reservationTracer
}

func newCluster(s *fixture) (*cluster, error) {
	direct, pool, err := openPlain(s.directDialector(), 2)
	if err != nil {
		return nil, err
	}
	s.pools = append(s.pools, pool)
	if err := errors.Join(usePlugin(direct), s.migrateInbox(), migrateRiver(pool)); err != nil {
		return nil, err
	}
	if _, err := s.pgxPool(context.Background()); err != nil { // River's clients start concurrently, so it must exist first.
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

// reservationTracer counts the statements that try to reserve a message.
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

// fleet runs the same receiver on each member of a cluster.
type fleet struct {
	*cluster
	newEndpoint func(*gorm.DB) (http.Handler, error)
	start       receiverFunc
	// reservations, per message, and cpuPercent have an entry for each round. The first is the warm-up.
	reservations, cpuPercent []float64
}

func (f *fleet) load(events []string) error {
	endpoint, err := f.newEndpoint(f.direct)
	if err != nil {
		return err
	}
	for _, event := range events {
		if err := serveOK(endpoint, signedRequest(context.Background(), event)); err != nil {
			return err
		}
	}
	return f.direct.Exec("VACUUM ANALYZE").Error
}

// drain processes a backlog, and returns the events per second. The rate excludes the first and the last tenth, in which
// workers start and run out of work.
func (f *fleet) drain(events []string) (float64, error) {
	if err := f.load(events); err != nil {
		return 0, err
	}
	before, err := readCPUTimes(f.direct)
	if err != nil {
		return 0, err
	}
	began := time.Now()
	starts, err := f.process(len(events))
	if err != nil {
		return 0, err
	}
	available := milliseconds(began) * float64(runtime.NumCPU())
	after, err := readCPUTimes(f.direct)
	f.cpuPercent = append(f.cpuPercent, 100*after.millisecondsSince(before)/available)
	f.reservations = append(f.reservations, float64(f.tracer.sent.Swap(0))/float64(len(events)))
	first := len(starts) / 10
	last := len(starts) - 1 - first
	return float64(last-first) / starts[last].Sub(starts[first]).Seconds(), err
}

// process runs the receivers until they have processed the events. It returns the times at which handlers started, in order.
func (f *fleet) process(events int) (starts []time.Time, err error) {
	var p progress
	var recording sync.Mutex
	handle := func(tx *gorm.DB, event webhook.Event) error {
		recording.Lock()
		starts = append(starts, time.Now())
		recording.Unlock()
		return p.place(tx, event.ID)
	}
	finished := make(chan struct{})
	var running errgroup.Group
	for _, db := range f.members {
		running.Go(func() error {
			r, err := f.start(context.Background(), db, handle)
			if err != nil {
				return err
			}
			<-finished
			return r.stop()
		})
	}
	err = p.require(events)
	close(finished)
	err = errors.Join(err, running.Wait())
	return starts, err
}
