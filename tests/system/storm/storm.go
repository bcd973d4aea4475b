//go:build unix

package main

import (
	"bufio"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
)

const (
	senders   = 24
	processes = 4
	// openEvents is the number of events that are delivered concurrently.
	openEvents = 40
	// recoveryTimeout limits the wait for the server to recover, and for an event to be processed after the faults have
	// stopped. Citus may need 60 seconds.
	recoveryTimeout = 90 * time.Second
)

// storm is one run of the stress test.
type storm struct {
	database *database
	seed     uint64
	// This names the planted bug, or is empty.
	bug string
	// asyncCommit allows the server to lose its most recent transactions.
	asyncCommit bool
	began       time.Time

	// dir is the directory for temporary files.
	dir string
	// dsn connects to the database without injected faults. Before the run, it is the value of -dsn.
	dsn string
	// orm is a handle on dsn. Only the inbox mode registers the plugin on it.
	orm *gorm.DB
	// db is the pool of orm.
	db *sql.DB
	// dsns are assigned to the workers round-robin.
	dsns []string
	// workers has a nil entry while that worker is starting.
	workers []atomic.Pointer[process]
	// nemeses inject faults into the server.
	nemeses []nemesis
	// crash kills the server, which then recovers. It is nil for a cluster, an external server and SQLite.
	crash fault
	// unreachable is set while the proxies cut every connection of the workers.
	unreachable atomic.Bool
	// faultsStopped is set while the proxies must not inject faults.
	faultsStopped atomic.Bool
	// stops are the cleanup functions, which run in reverse order.
	stops []func()

	// The fields in this group are used only on PostgreSQL.
	server     *server
	partitions int
	// proxy injects faults into the workers' connections.
	proxy *faultproxy.Proxy
	// cleanProxy injects no faults.
	cleanProxy *faultproxy.Proxy
	// pooler is PgBouncer's standard input. Closing it stops PgBouncer.
	pooler atomic.Pointer[io.WriteCloser]
	// failover is write-locked during a failover.
	failover sync.RWMutex

	mu         sync.Mutex
	faults     map[string]int
	violations []string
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
	pattern, body, outcome, response string
	began, ended                     time.Duration // These are relative to the start of the run.
}

func (e *event) succeeded() bool { return slices.ContainsFunc(e.calls, call.succeeded) }

func (c call) succeeded() bool { return c.outcome == executed || c.outcome == replayed }

func (s *storm) run(ctx context.Context, length time.Duration) error {
	defer s.cleanUp()
	if err := s.prepare(ctx); err != nil {
		return err
	}
	s.workers = make([]atomic.Pointer[process], processes)
	stopWorkers := s.startWorkers(ctx, workerCommand)
	s.deliverWithFaults(ctx, length)
	s.deliverWithoutFaults(ctx)
	stopWorkers()
	return errors.Join(s.check(ctx), s.report())
}

func (s *storm) cleanUp() {
	for _, stop := range slices.Backward(s.stops) {
		stop()
	}
}

// startWorkers keeps a process running in each entry of s.workers, until stop is called. The arguments of a process
// are the command, the database's name, the DSN, the planted bug and the extra ones.
func (s *storm) startWorkers(ctx context.Context, command string, extra ...string) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var group sync.WaitGroup
	for i := range s.workers {
		arguments := append([]string{command, s.database.name, s.dsns[i%len(s.dsns)], s.bug}, extra...)
		group.Go(func() { s.superviseWorker(ctx, &s.workers[i], arguments) })
	}
	return func() {
		cancel()
		group.Wait()
	}
}

// deliverWithFaults runs the senders and the nemeses for the given time.
func (s *storm) deliverWithFaults(ctx context.Context, length time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, length)
	defer cancel()
	var group sync.WaitGroup
	for i := range uint64(senders) {
		group.Go(func() { s.send(ctx, rand.New(rand.NewPCG(s.seed, i))) })
	}
	s.runNemeses(ctx)
	group.Wait()
	s.faultsStopped.Store(true)
}

// deliverWithoutFaults completes the open events, and then checks that every worker still processes events.
func (s *storm) deliverWithoutFaults(ctx context.Context) {
	var group sync.WaitGroup
	for i, e := range s.open {
		if e != nil {
			group.Go(func() { s.settle(ctx, i%len(s.workers), e, "tx") })
		}
	}
	group.Wait()
	for i := range s.workers {
		group.Go(func() { s.checkLiveness(ctx, i) })
	}
	group.Wait()
}

// superviseWorker runs a worker, and restarts it whenever it exits. When ctx ends, the worker may shut down gracefully.
func (s *storm) superviseWorker(ctx context.Context, slot *atomic.Pointer[process], arguments []string) {
	for ctx.Err() == nil {
		command := exec.CommandContext(ctx, os.Args[0], arguments...)
		command.Cancel = func() error { return command.Process.Signal(syscall.SIGTERM) }
		command.WaitDelay = recoveryTimeout
		command.Stderr = os.Stderr
		_, _ = command.StdinPipe() // The pipe closes when this process exits, which stops the worker.
		output, _ := command.StdoutPipe()
		if err := command.Start(); err != nil {
			s.violated("could not start a worker: %v", err)
			return
		}
		lines := bufio.NewScanner(output)
		if lines.Scan() {
			slot.Store(&process{Process: command.Process, address: lines.Text()})
		}
		for lines.Scan() {
			s.receive(lines.Text())
		}
		slot.Store(nil)
		// The exit code is -1 if the worker was killed.
		if err := command.Wait(); command.ProcessState.ExitCode() != -1 {
			s.violated("a worker exited unexpectedly: %v", err)
		}
	}
}

func (s *storm) count(fault string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.faults[fault]++
}

func (s *storm) violated(format string, args ...any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	violation := fmt.Sprintf(format, args...)
	s.violations = append(s.violations, violation)
	fmt.Println("VIOLATION", violation)
}

// withRetry calls do until it succeeds or recoveryTimeout has elapsed.
func withRetry(do func() error) error {
	for deadline := time.Now().Add(recoveryTimeout); ; time.Sleep(20 * time.Millisecond) {
		if err := do(); err == nil || time.Now().After(deadline) {
			return err
		}
	}
}
