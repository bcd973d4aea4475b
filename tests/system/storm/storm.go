//go:build unix

package main

import (
	"bufio"
	"bytes"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"maps"
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"os/signal"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
)

const (
	senders = 24
	// openEvents is the number of events that are delivered concurrently.
	openEvents = 40
	// recoveryTimeout limits the wait for the server to recover, and for an event to be processed after the faults have
	// stopped. Citus may need 60 seconds.
	patience = 90 * time.Second
)

// storm is one run of the stress test.
type storm struct {
	on   *database
	seed uint64
	// bug names the planted bug, or is empty.
	bug string
	// asyncCommit allows the server to lose its most recent transactions.
	forgetful bool
	began     time.Time

	// dir is the directory for temporary files.
	folder string
	// dsn reaches the database without faults. Before the run, it is the external database to use, or empty.
	dsn string
	// orm is a handle on dsn without the plugin.
	orm *gorm.DB
	// db is the pool of orm.
	db *sql.DB
	// dsns are assigned to the workers round-robin.
	dsns []string
	// workers has a nil entry while that worker is starting.
	workers [4]atomic.Pointer[process]
	// nemeses inject faults into the server.
	nemeses []nemesis
	// faultsStopped is set when fault injection has ended.
	calm atomic.Bool
	// stops are the cleanup functions, which run in reverse order.
	stops []func()

	// The fields in this group are used only on PostgreSQL.
	server     *server
	partitions int
	// proxy injects faults into the workers' connections.
	proxy *faultproxy.Proxy
	// cleanProxy injects no faults.
	straight *faultproxy.Proxy
	// pooler is PgBouncer's standard input. Closing it stops PgBouncer.
	pooler atomic.Pointer[io.WriteCloser]
	// failover is write-locked during a failover.
	failover sync.RWMutex

	mu         sync.Mutex
	faults     map[string]int
	violations int
	// lost counts the responses whose writes are missing.
	lost   int
	events []*event
	open   [openEvents]*event

	// ordered lists the IDs of batch events that must have been applied in input order.
	ordered []string
	// acknowledged lists the tokens of unrelated writes that must exist.
	acknowledged []string
}

// process is a worker process.
type process struct {
	*os.Process

	address string
	busy    atomic.Int32 // busy counts the deliveries in progress.
}

// event is an event and the history of its deliveries.
type event struct {
	name  string
	calls []call
}

// call is a delivery as its sender observed it.
type call struct {
	way, body, outcome, answer string
	began, ended               time.Duration // These are relative to the start of the run.
}

func (e *event) answered() bool { return slices.ContainsFunc(e.calls, call.succeeded) }

func (c call) succeeded() bool { return c.outcome == executed || c.outcome == replayed }

func main() {
	var err error
	if len(os.Args) > 1 && os.Args[1] == "worker" {
		err = work(databases[os.Args[2]], os.Args[3], os.Args[4])
	} else {
		var s storm
		length := flag.Duration("time", time.Minute, "how long the senders and the faults go on")
		flag.Uint64Var(&s.seed, "seed", rand.Uint64(), "chooses the deliveries and the faults, and if it is odd, partitions or innodb_rollback_on_timeout")
		flag.StringVar(&s.dsn, "dsn", "", "an empty database to use instead of an own server, such as one on a Citus coordinator")
		name := flag.String("database", "postgres", "postgres, sqlite, or mysql for the MySQL or MariaDB that is installed")
		flag.Parse()
		if s.on = databases[*name]; s.on == nil || s.dsn != "" && s.on != onPostgres {
			log.Fatal("-database is postgres, mysql or sqlite, and -dsn is for postgres alone")
		}
		ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
		err = s.run(ctx, *length)
		stop()
	}
	if err != nil {
		log.Fatal(err)
	}
}

func (s *storm) run(ctx context.Context, length time.Duration) error {
	fmt.Printf("seed %d\n", s.seed)
	s.faults, s.began = map[string]int{}, time.Now()
	http.DefaultTransport.(*http.Transport).MaxIdleConnsPerHost = senders
	var err error
	if s.folder, err = os.MkdirTemp("", ""); err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(s.folder) }()
	defer func() {
		for _, stop := range slices.Backward(s.stops) {
			stop()
		}
	}()
	if err := s.prepare(ctx); err != nil {
		return err
	}

	up, down := context.WithCancel(ctx)
	defer down()
	stormy, calm := context.WithTimeout(ctx, length)
	defer calm()
	var workers, others sync.WaitGroup
	for i := range s.workers {
		workers.Go(func() { s.keepUp(up, &s.workers[i], s.dsns[i%len(s.dsns)]) })
	}
	for i := range uint64(senders) {
		others.Go(func() { s.send(stormy, rand.New(rand.NewPCG(s.seed, i))) })
	}
	for _, n := range append(s.nemeses, nemesis{s.on.faults, time.Second, s.failover.RLocker()}) {
		others.Go(func() { s.strike(stormy, rand.New(rand.NewPCG(s.seed, uint64(senders+len(n.faults)))), n) })
	}
	others.Wait()
	s.calm.Store(true)
	for i, e := range s.open {
		others.Go(func() { s.settle(ctx, i%len(s.workers), e, "tx") })
	}
	others.Wait()
	for i := range s.workers {
		others.Go(func() { s.prove(ctx, i) })
	}
	others.Wait()
	down()
	workers.Wait()
	return errors.Join(s.check(ctx), s.report())
}

// superviseWorker runs a worker, and restarts it whenever it exits.
func (s *storm) keepUp(ctx context.Context, place *atomic.Pointer[process], dsn string) {
	for ctx.Err() == nil {
		command := exec.CommandContext(ctx, os.Args[0], "worker", s.on.name, dsn, s.bug)
		command.Stderr = os.Stderr
		_, _ = command.StdinPipe() // The pipe closes when this process exits, which stops the worker.
		output, _ := command.StdoutPipe()
		if err := command.Start(); err != nil {
			s.violated("start a worker: %v", err)
			return
		}
		lines := bufio.NewScanner(output)
		if lines.Scan() {
			place.Store(&process{Process: command.Process, address: lines.Text()})
		}
		for lines.Scan() {
			s.receive(lines.Text())
		}
		place.Store(nil)
		// The exit code is -1 if the worker was killed.
		if err := command.Wait(); command.ProcessState.ExitCode() != -1 {
			s.violated("a worker has ended by itself: %v", err)
		}
	}
}

func (s *storm) count(fault string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.faults[fault]++
}

func (s *storm) violated(format string, about ...any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.violations++
	fmt.Printf("VIOLATION "+format+"\n", about...)
}

// send delivers events until ctx is done.
func (s *storm) send(ctx context.Context, random *rand.Rand) {
	allWays, allTroubles := slices.Sorted(maps.Keys(ways)), slices.Sorted(maps.Keys(s.on.troubles))
	for ctx.Err() == nil {
		e := s.next(random)
		d := delivery{Event: e.name, Body: "body", Way: allWays[random.IntN(len(allWays))]}
		if strings.HasSuffix(e.name, "7") && random.IntN(3) == 0 {
			d.Body = "changed"
		}
		if random.IntN(50) == 0 {
			d.Trouble = allTroubles[random.IntN(len(allTroubles))]
		}
		limit := 5 * time.Second
		if random.IntN(1000) == 0 {
			limit = rand.N(20 * time.Millisecond)
			s.count("sender hangs up")
		}
		s.deliver(rand.IntN(len(s.workers)), e, d, limit)
	}
}

// nextEvent chooses an event to deliver. An event that has succeeded is eventually replaced by a new one, except in the
// short-lived source.
func (s *storm) next(random *rand.Rand) *event {
	s.mu.Lock()
	defer s.mu.Unlock()
	place := max(0, random.IntN(2*openEvents)-openEvents) // Half of all deliveries go to the first event.
	e, source := s.open[place], []string{lasting, brief}[place/(openEvents-4)]
	if e == nil || e.answered() && source == lasting && random.IntN(6) == 0 {
		e = &event{name: fmt.Sprintf("%s-%d", source, len(s.events))}
		s.events, s.open[place] = append(s.events, e), e
	}
	return e
}

// settle redelivers an event until it succeeds. It is called after the faults have stopped.
func (s *storm) settle(ctx context.Context, worker int, e *event, way string) {
	for until := time.Now().Add(patience); e != nil && !e.answered() && ctx.Err() == nil && time.Now().Before(until); {
		for _, body := range []string{"body", "changed"} { // Either body may have claimed the key.
			s.deliver(worker, e, delivery{Event: e.name, Body: body, Way: way}, 5*time.Second)
		}
	}
}

// checkLiveness delivers a new event to a worker with each write pattern. Without it, a pattern that always fails or a
// worker that hangs would go unnoticed, because the others do the work.
func (s *storm) prove(ctx context.Context, worker int) {
	for way := range ways {
		e := &event{name: fmt.Sprint(lasting, "-", way, "-", worker)}
		if s.settle(ctx, worker, e, way); !e.answered() {
			s.violated("%s is not answered, although the faults are over", e.name)
			return
		}
		s.mu.Lock()
		s.events = append(s.events, e)
		s.mu.Unlock()
	}
}

// deliver sends one delivery, and records what the sender observes.
func (s *storm) deliver(worker int, e *event, d delivery, limit time.Duration) {
	to := s.workers[worker].Load()
	// Skip a busy worker, as a load balancer would, so that the senders continue while one worker is stuck.
	if to == nil || to.busy.Load() > senders/3 {
		time.Sleep(5 * time.Millisecond)
		return
	}
	to.busy.Add(1)
	c := call{way: d.Way, body: d.Body, began: time.Since(s.began)}
	client, body := http.Client{Timeout: limit}, new(bytes.Buffer)
	_ = json.NewEncoder(body).Encode(d)
	r := reply{Outcome: unknown}
	if response, err := client.Post(to.address, "application/json", body); err == nil {
		_ = json.NewDecoder(response.Body).Decode(&r)
		_ = response.Body.Close()
	}
	to.busy.Add(-1)
	c.outcome, c.ended = r.Outcome, time.Since(s.began)
	if c.succeeded() {
		c.answer = string(r.Result.Body)
		if r.Result.Status != http.StatusCreated || !slices.Equal(r.Result.Header["Token"], []string{c.answer}) {
			s.violated("%s was answered %+v", e.name, r.Result)
		}
	}
	if c.outcome == executed && !s.forgetful {
		var there bool // The writes must be visible to other connections.
		err := patiently(func() error {
			return s.orm.Raw(`SELECT EXISTS (SELECT 1 FROM orders WHERE token = ?)`, c.answer).Row().Scan(&there)
		})
		if err != nil || !there {
			s.violated("%s was answered %q, and its effect is not committed (%v)", e.name, c.answer, err)
		}
	}
	s.mu.Lock()
	e.calls = append(e.calls, c)
	s.mu.Unlock()
	if c.outcome == failed { // The sender backs off before it retries.
		time.Sleep(rand.N(300 * time.Millisecond))
	}
}

// withRetry calls do until it succeeds or recoveryTimeout has elapsed.
func patiently(do func() error) error {
	for until := time.Now().Add(patience); ; time.Sleep(20 * time.Millisecond) {
		if err := do(); err == nil || time.Now().After(until) {
			return err
		}
	}
}
