//go:build unix

package main

import (
	"bytes"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/signing"
	"github.com/gorm-idempotency/idempotency/migrations"
)

const (
	inboxProcesses     = 3
	inboxSenders       = 12
	deliveriesPerEvent = 5
	// maxBacklog limits the events that were sent and not yet charged, so that the inbox empties soon after the run.
	maxBacklog = 60
	// maxOutage exceeds the time for which an endpoint retries a failed statement.
	maxOutage = 10 * time.Second
	// longDrainTimeout is the drainTimeout of the command, whose runs can leave a large backlog.
	longDrainTimeout = 5 * time.Minute

	// poisonEvent is the ID of an event whose handler kills its process.
	poisonEvent = "evt_poison"
)

// inboxStorm is one run of the stress test in its inbox mode.
type inboxStorm struct {
	*storm

	// drainTimeout limits each wait for the workers, such as for the inbox to empty after the faults have stopped.
	drainTimeout time.Duration
	// poison lists the poison events. A run with any lasts until they have used up their attempts.
	poison  []string
	bank    *bank
	isCitus bool
	// inbox adds and inspects messages. It runs no workers.
	inbox *inbox.Inbox

	hangingBank *hangingBank
	// payouts lists the IDs of the messages for hangingBank.
	payouts []string

	observer *observer
	// timelyFor is how long the runs of a new change count as timely.
	timelyFor time.Duration
	// notices counts the keys of noticeSource.
	notices int
	// orderedMessages counts the committed changes, and timelyRuns the runs that checkOverlap has compared.
	orderedMessages int
	timelyRuns      int

	// chargedUnderFaults is the number of events that the bank had charged when the faults stopped.
	chargedUnderFaults int
	// drainTime is how long the inbox took to empty after the hanging bank had recovered.
	drainTime time.Duration

	// The fields in this group are guarded by storm.mu.
	healthy   []string
	responses map[string]int
}

// inboxTables have no unique key that would prevent duplicate rows.
const inboxTables = `
CREATE TABLE purchases (event varchar(64), token varchar(64));
CREATE TABLE receipts (event varchar(64), token varchar(64))`

func (s *inboxStorm) run(ctx context.Context, length time.Duration) error {
	defer s.cleanUp()
	if err := s.prepare(ctx); err != nil {
		return err
	}
	if err := s.openInbox(); err != nil {
		return err
	}
	s.responses = map[string]int{}
	s.bank = newBank()
	s.observer = &observer{began: s.began}
	services := http.NewServeMux()
	services.Handle("/", s.bank)
	services.Handle(observerPath, s.observer)
	bankServer := httptest.NewServer(services)
	defer bankServer.Close()
	s.hangingBank = &hangingBank{bank: newBank()}
	hangingServer := httptest.NewServer(s.hangingBank)
	defer hangingServer.Close()

	s.workers = make([]atomic.Pointer[process], inboxProcesses)
	if err := s.orderWithoutFaults(ctx, length/10, bankServer.URL, hangingServer.URL); err != nil {
		return err
	}
	if err := s.addPayouts(ctx, length); err != nil {
		return err
	}
	if err := s.checkIsolation(ctx, bankServer.URL, hangingServer.URL); err != nil {
		return err
	}
	if err := s.checkHandover(ctx); err != nil {
		return err
	}
	stopWorkers := s.startWorkers(ctx, inboxWorkerCommand, bankServer.URL, hangingServer.URL)
	waitForProducers := s.startProducers(ctx, length)
	outageErr := s.deliverWithFaults(ctx, length)
	s.recoverBank(ctx)
	waitForProducers()
	s.drain(ctx)
	stopWorkers()
	bankServer.Close() // The checker must not run until the last request has ended.
	hangingServer.Close()
	return errors.Join(outageErr, s.check(ctx), s.report())
}

// prepare starts the database, and adds the inbox to the tables of the other mode.
func (s *inboxStorm) prepare(ctx context.Context) error {
	if err := s.storm.prepare(ctx); err != nil {
		return err
	}
	if err := migrations.Up(ctx, s.db, migrations.WithPartitions(s.partitions), migrations.WithInbox()); err != nil {
		return err
	}
	if _, err := s.db.ExecContext(ctx, s.database.beforeCreateTable+inboxTables+";"+orderingTables); err != nil {
		return err
	}
	if s.database != onPostgres {
		return nil
	}
	err := s.db.QueryRowContext(ctx, `SELECT EXISTS (SELECT FROM pg_extension WHERE extname = 'citus')`).Scan(&s.isCitus)
	if err != nil || !s.isCitus {
		return err
	}
	return s.distribute(ctx)
}

// distribute distributes the inbox on Citus, as the manual recommends. An odd seed also distributes the application's tables.
func (s *inboxStorm) distribute(ctx context.Context) error {
	statements := `SELECT create_distributed_table('idempotency_keys_inbox', 'source', shard_count => 4);`
	if s.seed%2 == 1 {
		statements += `SELECT create_distributed_table('purchases', 'event', shard_count => 6);
			SELECT create_distributed_table('receipts', 'event', shard_count => 6);
			SELECT create_distributed_table('entities', 'entity', shard_count => 6);
			SELECT create_distributed_table('entries', 'entity', shard_count => 6)`
	}
	if _, err := s.db.ExecContext(ctx, statements); err != nil {
		return err
	}
	var tables string
	err := s.db.QueryRowContext(ctx, `SELECT string_agg(logicalrelid::text, ', ') FROM pg_dist_partition`).Scan(&tables)
	fmt.Println("Distributed tables:", tables)
	return err
}

func (s *inboxStorm) openInbox() (err error) {
	if err := s.orm.Use(idempotency.New(idempotency.Config{Isolation: sql.LevelReadCommitted})); err != nil {
		return err
	}
	s.inbox, err = inbox.New(s.orm, inbox.Config{})
	return err
}

// deliverWithFaults runs the senders and the nemeses for about the given time, with an outage in the middle. It returns
// when every delivery has been acknowledged.
func (s *inboxStorm) deliverWithFaults(ctx context.Context, length time.Duration) error {
	faulty, stop := context.WithCancel(ctx)
	defer stop()
	var providers sync.WaitGroup
	for _, id := range s.poison {
		providers.Go(func() { s.deliverPoison(ctx, id) })
	}
	for i := range uint64(inboxSenders) {
		random := rand.New(rand.NewPCG(s.seed, i))
		providers.Go(func() {
			for faulty.Err() == nil {
				s.deliverNext(ctx, random)
			}
		})
	}
	s.nemeses = append(s.nemeses, nemesis{
		faults: merge(s.database.inboxFaults, map[string]fault{
			"worker killed":    faults["worker killed"],
			"worker shut down": func(s *storm, random *rand.Rand) error { return s.signal(random, syscall.SIGTERM, 0) },
		}),
		pause: 2 * time.Second,
		lock:  s.failover.RLocker(),
	})
	var nemeses sync.WaitGroup
	nemeses.Go(func() { s.runNemeses(faulty) })

	outage := min(length/3, maxOutage)
	sleep(ctx, (length-outage)/2)
	err := s.causeOutage(outage)
	sleep(ctx, (length-outage)/2)
	stop()
	nemeses.Wait()
	s.faultsStopped.Store(true)
	s.chargedUnderFaults = s.bank.chargedEvents()
	providers.Wait()
	return err
}

// causeOutage excludes other faults, which might restart the server at the same time.
func (s *inboxStorm) causeOutage(length time.Duration) error {
	s.failover.Lock()
	defer s.failover.Unlock()
	if err := s.database.outage(s.storm, length); err != nil {
		return fmt.Errorf("cause an outage: %w", err)
	}
	s.count(fmt.Sprint("database outage of ", length.Round(time.Millisecond)))
	return nil
}

// deliverNext sends all deliveries of a new event, unless the backlog is full. They are either concurrent, or spread so
// that they arrive before, during and after the handler's runs. Some differ in a field that the preset ignores.
func (s *inboxStorm) deliverNext(ctx context.Context, random *rand.Rand) {
	id, ok := s.nextEvent()
	if !ok {
		sleep(ctx, 20*time.Millisecond)
		return
	}
	spreads := []time.Duration{0, 20 * time.Millisecond, 300 * time.Millisecond}
	spread := spreads[random.IntN(len(spreads))]
	variants := 1 + random.IntN(3)
	firstWorker := random.IntN(inboxProcesses)
	var group sync.WaitGroup
	for i := range deliveriesPerEvent {
		delay := time.Duration(random.Float64() * float64(spread))
		group.Go(func() {
			sleep(ctx, delay)
			s.deliver(ctx, firstWorker+i, id, stripePayload(id, i%variants))
		})
	}
	group.Wait()
}

func (s *inboxStorm) nextEvent() (id string, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.healthy)-s.bank.chargedEvents() >= maxBacklog {
		return "", false
	}
	id = fmt.Sprint("evt_", len(s.healthy))
	s.healthy = append(s.healthy, id)
	return id, true
}

// deliverPoison sends identical deliveries, because each distinct payload would become a dead letter of its own.
func (s *inboxStorm) deliverPoison(ctx context.Context, id string) {
	for worker := range deliveriesPerEvent {
		s.deliver(ctx, worker, id, stripePayload(id, 0))
	}
}

// stripePayload has white space and non-ASCII text, which a dead letter must preserve.
func stripePayload(id string, pendingWebhooks int) []byte {
	return fmt.Appendf(nil, "{\"id\": %q,\r\n\t\"note\": \"é☃ \\u0000 '\\\\\", \"pending_webhooks\": %d}\n", id, pendingWebhooks)
}

// deliver sends a delivery to a worker, and then to the others in turn, until it is acknowledged.
func (s *inboxStorm) deliver(ctx context.Context, worker int, id string, payload []byte) {
	deadline := time.Now().Add(s.drainTimeout)
	for ; ctx.Err() == nil; worker++ {
		if !s.faultsStopped.Load() {
			deadline = time.Now().Add(s.drainTimeout)
		}
		if time.Now().After(deadline) {
			s.violated("%s: no delivery was acknowledged, even after the faults had stopped", id)
			return
		}
		if target := s.workers[worker%len(s.workers)].Load(); target != nil {
			status, err := postSigned(ctx, target.address, payload)
			s.countResponse(status, err)
			if status == http.StatusOK {
				return
			}
			if err == nil && status < http.StatusInternalServerError {
				s.violated("%s: a valid delivery got the status %d", id, status)
				return
			}
		}
		sleep(ctx, rand.N(200*time.Millisecond))
	}
}

func postSigned(ctx context.Context, address string, payload []byte) (status int, err error) {
	ctx, cancel := context.WithTimeout(ctx, 2*maxOutage)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, address, bytes.NewReader(payload))
	if err != nil {
		return 0, err
	}
	request.Header.Set("Content-Type", "application/json")
	if err := signing.Sign(request, eventSource, webhookSecret, payload, time.Now()); err != nil {
		return 0, err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return 0, err
	}
	_ = response.Body.Close()
	return response.StatusCode, nil
}

func (s *inboxStorm) countResponse(status int, err error) {
	response := fmt.Sprint(status, " ", http.StatusText(status))
	if err != nil {
		response = "no response"
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.responses[response]++
}

// drain waits until no message is pending, or drainTimeout has elapsed. The checker reports what is left.
func (s *inboxStorm) drain(ctx context.Context) {
	queries := []string{`SELECT count(*) FROM idempotency_keys_inbox WHERE run_at IS NOT NULL`}
	if s.isCitus {
		// A commit becomes visible on one node at a time. An event's message can be gone while its outbox message is
		// still prepared, and that one can be gone while its receipt is.
		const prepared = `SELECT sum(result::int) FROM run_command_on_all_nodes(
			'SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database()')`
		queries = append(queries, prepared, queries[0], prepared)
	}
	began := time.Now()
	await(ctx, s.drainTimeout, func(ctx context.Context) bool { return s.areAllZero(ctx, queries) })
	s.drainTime = time.Since(began)
}

func (s *inboxStorm) areAllZero(ctx context.Context, queries []string) bool {
	for _, query := range queries {
		var count int
		if err := s.db.QueryRowContext(ctx, query).Scan(&count); err != nil || count > 0 {
			return false
		}
	}
	return true
}

// await reports whether a condition was met before the timeout.
func await(ctx context.Context, timeout time.Duration, isMet func(context.Context) bool) bool {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for ctx.Err() == nil {
		if isMet(ctx) {
			return true
		}
		sleep(ctx, 200*time.Millisecond)
	}
	return false
}

func sleep(ctx context.Context, length time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(length):
	}
}
