package main

import (
	"errors"
	"fmt"
	"sync"
	"time"

	"gorm.io/gorm"
)

// spareConnections is the number of connections that a pool has for polls, in addition to one for each worker.
const spareConnections = 4

// jobQueue is the inbox or River. Its stop functions return once the results of the running jobs are in the database.
type jobQueue interface {
	add(events []string) error
	// startHandlers starts workers that call handle in a transaction with an idempotency key.
	startHandlers(handle func(tx *gorm.DB, event string) error) (stop func() error, err error)
	// startCalls starts workers that make an external call, outside any transaction.
	startCalls(call func(event string)) (stop func() error, err error)
	// unfinished counts the jobs that the database does not record as successful.
	unfinished() (int64, error)
}

// drainFunc adds a backlog to a queue, processes it, and returns the jobs per second. The clock starts with the first
// job, because the startup of a River client would be a large part of a short round.
type drainFunc func(s *fixture, q jobQueue, jobs int) (float64, error)

// riverWorkload is a kind of job, with the numbers of workers at which it is compared.
type riverWorkload struct {
	name    string
	drain   drainFunc
	workers []int
}

var riverWorkloads = []riverWorkload{
	{name: "handler", drain: (*fixture).drainWithHandlers, workers: []int{1, 4, 16, 100}},
	{name: "instant call", drain: callsOf(0), workers: []int{1, 4, 16, 100}},
	{name: "call of 20 ms", drain: callsOf(20 * time.Millisecond), workers: []int{100}},
}

// inboxAndRiver compares the rates at which the inbox and River process a backlog. Each row has its own database.
func (b *bench) inboxAndRiver(c condition) (*table, error) {
	t := &table{Title: "The inbox and River with a backlog: " + c.name, Columns: []string{
		"inbox, messages/s", "River, messages/s", "inbox ÷ River",
	}}
	for _, work := range riverWorkloads {
		for _, workers := range work.workers {
			c.connections = workers + spareConnections
			err := b.forEachPostgres([]condition{c}, func(s *fixture) error {
				cells, err := b.compareQueues(s, workers, work.drain)
				t.add(fmt.Sprintf("%s × %d", work.name, workers), cells...)
				return err
			})
			if err != nil {
				return nil, err
			}
		}
	}
	return t, nil
}

func (b *bench) inboxAndRiverLocal() (*table, error) { return b.inboxAndRiver(localDurable) }

func (b *bench) inboxAndRiverOnNetwork() (*table, error) { return b.inboxAndRiver(networkDurable) }

// riverBacklog returns the number of messages per round in the comparison with River.
func (s size) riverBacklog(workers int) int { return min(2*workers, 20) * s.deliveries }

// compareQueues returns the inbox's rate, River's rate, and their ratio.
func (b *bench) compareQueues(s *fixture, workers int, drain drainFunc) ([]spread, error) {
	pool, err := s.openRiverPool()
	if err != nil {
		return nil, err
	}
	defer pool.Close()
	if err := errors.Join(s.migrateInbox(), migrateRiver(pool)); err != nil {
		return nil, err
	}
	db := s.recommended().db
	rateOf := func(q jobQueue) variant {
		jobs := b.riverBacklog(workers) / 4 // The warm-up needs no full backlog.
		return func() (float64, error) {
			rate, err := drain(s, q, jobs)
			jobs = b.riverBacklog(workers)
			return rate, err
		}
	}
	rates, err := b.compare(
		rateOf(inboxQueue{db: db, workers: workers}),
		rateOf(riverQueue{db: db, pool: pool, workers: workers}),
	)
	if err != nil {
		return nil, err
	}
	return []spread{spreadOf(rates[0]), spreadOf(rates[1]), ratio(rates[0], rates[1])}, nil
}

// drainWithHandlers writes an order for each job. The fixture verifies the orders.
func (s *fixture) drainWithHandlers(q jobQueue, jobs int) (float64, error) {
	if err := s.loadQueue(q, s.newEvents(jobs)); err != nil {
		return 0, err
	}
	var p progress
	firstJob := sync.OnceValue(time.Now)
	stop, err := q.startHandlers(func(tx *gorm.DB, event string) error {
		firstJob()
		return p.place(tx, event)
	})
	if err != nil {
		return 0, err
	}
	if err := errors.Join(p.require(jobs), stop()); err != nil {
		return 0, err
	}
	rate := float64(jobs) / time.Since(firstJob()).Seconds()
	return rate, checkFinished(q)
}

func callsOf(duration time.Duration) drainFunc {
	return func(s *fixture, q jobQueue, jobs int) (float64, error) { return s.drainWithCalls(q, jobs, duration) }
}

// drainWithCalls makes a call of the given duration for each job.
func (s *fixture) drainWithCalls(q jobQueue, jobs int, duration time.Duration) (float64, error) {
	events := make([]string, jobs)
	for i := range events {
		events[i] = newEvent()
	}
	if err := s.loadQueue(q, events); err != nil {
		return 0, err
	}
	var calls callLog
	firstJob := sync.OnceValue(time.Now)
	stop, err := q.startCalls(func(event string) {
		firstJob()
		time.Sleep(duration)
		calls.record(event)
	})
	if err != nil {
		return 0, err
	}
	if err := errors.Join(calls.require(jobs), stop()); err != nil {
		return 0, err
	}
	rate := float64(jobs) / time.Since(firstJob()).Seconds()
	return rate, errors.Join(checkFinished(q), calls.check(events))
}

func (s *fixture) loadQueue(q jobQueue, events []string) error {
	if err := q.add(events); err != nil {
		return err
	}
	return s.bare.db.Exec("VACUUM ANALYZE").Error // Otherwise a round would pay for the dead rows of the previous one.
}

// checkFinished verifies that the clock did not stop before the last job was recorded.
func checkFinished(q jobQueue) error {
	jobs, err := q.unfinished()
	if err == nil && jobs > 0 {
		return fmt.Errorf("invalid results: %d jobs are unfinished after the workers have stopped", jobs)
	}
	return err
}

// callLog stands for an external service.
type callLog struct {
	progress
	called sync.Map
}

func (c *callLog) record(event string) {
	c.called.Store(event, true)
	c.written.Add(1)
}

// check verifies that there was exactly one call for each event.
func (c *callLog) check(events []string) error {
	for _, event := range events {
		if _, ok := c.called.Load(event); !ok {
			return fmt.Errorf("invalid results: message %s was lost", event)
		}
	}
	if c.count() != len(events) {
		return fmt.Errorf("invalid results: got %d calls for %d messages", c.count(), len(events))
	}
	return nil
}
