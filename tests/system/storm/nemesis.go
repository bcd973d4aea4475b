//go:build unix

package main

import (
	"context"
	"database/sql/driver"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// nemesis injects faults one at a time. Faults of different nemeses overlap as far as their locks allow.
type nemesis struct {
	faults map[string]fault
	pause  time.Duration // pause is the average time between faults.
	lock   sync.Locker
}

// runNemeses runs the server's nemeses, and one for the database's general faults, until ctx is done.
func (s *storm) runNemeses(ctx context.Context) {
	general := nemesis{faults: s.database.faults, pause: time.Second, lock: s.failover.RLocker()}
	var group sync.WaitGroup
	for _, n := range append(s.nemeses, general) {
		random := rand.New(rand.NewPCG(s.seed, uint64(senders+len(n.faults))))
		group.Go(func() { s.injectFaults(ctx, random, n) })
	}
	group.Wait()
}

// injectFaults injects random faults until ctx is done. A fault that returns an error is not counted.
func (s *storm) injectFaults(ctx context.Context, random *rand.Rand, n nemesis) {
	names := slices.Sorted(maps.Keys(n.faults))
	for {
		// Exponentially distributed pauses produce both overlapping faults and healthy periods.
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Duration(rand.ExpFloat64() * float64(n.pause))):
		}
		name := names[random.IntN(len(names))]
		n.lock.Lock()
		if n.faults[name](s, random) == nil {
			s.count(name)
		}
		n.lock.Unlock()
	}
}

type fault func(*storm, *rand.Rand) error

// faults are injected from outside the application on every database. They have no lasting effect.
var faults = map[string]fault{
	"worker killed": func(s *storm, random *rand.Rand) error { return s.signal(random, syscall.SIGKILL, 0) },
	"worker frozen": func(s *storm, random *rand.Rand) error { return s.signal(random, syscall.SIGSTOP, 3*time.Second) },

	"migrations.Up": func(s *storm, _ *rand.Rand) error { return migrations.Up(context.Background(), s.db) },
}

// signal kills a worker, or suspends one for a while.
func (s *storm) signal(random *rand.Rand, signal os.Signal, pause time.Duration) error {
	worker := s.workers[random.IntN(len(s.workers))].Load()
	if worker == nil {
		return os.ErrProcessDone
	}
	if err := worker.Signal(signal); err != nil || pause == 0 {
		return err
	}
	time.Sleep(rand.N(pause))
	return worker.Signal(syscall.SIGCONT)
}

func execSQL(statements ...string) fault { return holdLocks(0, statements...) }

// holdLocks returns a fault that executes statements and holds their locks for a while. It then closes the connection,
// even inside a transaction.
func holdLocks(pause time.Duration, statements ...string) fault {
	return func(s *storm, _ *rand.Rand) error {
		ctx, cancel := context.WithTimeout(context.Background(), recoveryTimeout)
		defer cancel()
		conn, err := s.db.Conn(ctx)
		if err != nil {
			return err
		}
		defer func() { _ = conn.Raw(func(any) error { return driver.ErrBadConn }) }()
		for _, sql := range statements {
			if _, err := conn.ExecContext(ctx, sql); err != nil {
				return err
			}
		}
		time.Sleep(pause)
		return nil
	}
}

// cutOff makes the database unreachable for the workers for a while. A single server of the run's own also crashes.
func (s *storm) cutOff(length time.Duration) error {
	s.unreachable.Store(true)
	defer s.unreachable.Store(false)
	end := time.After(length)
	if s.crash != nil {
		// The server may still be recovering from an earlier fault.
		if err := withRetry(func() error { return s.crash(s, nil) }); err != nil {
			return err
		}
	}
	<-end
	return nil
}

// linkFaults are injected into the workers' connections. Each applies to requests whose SQL has the given prefix.
var linkFaults = map[string]struct {
	request string
	pause   time.Duration
	fault   faultproxy.Fault
}{
	"connection cut before COMMIT":    {request: "commit", pause: 0, fault: faultproxy.CutBefore},
	"connection cut after COMMIT":     {request: "commit", pause: 0, fault: faultproxy.CutAfter},
	"COMMIT delayed":                  {request: "commit", pause: 500 * time.Millisecond, fault: faultproxy.None},
	"connection cut before a request": {request: "", pause: 0, fault: faultproxy.CutBefore},
	"connection cut after a request":  {request: "", pause: 0, fault: faultproxy.CutAfter},

	// The pause exceeds the senders' timeout.
	"connection stalled": {request: "", pause: 6 * time.Second, fault: faultproxy.CutBefore},
}

// proxyPlan returns a plan that makes the proxy inject linkFaults.
func (s *storm) proxyPlan() faultproxy.Plan {
	random := rand.New(rand.NewPCG(s.seed, senders+3))
	names := slices.Sorted(maps.Keys(linkFaults))
	return func(request string) faultproxy.Fault {
		if s.unreachable.Load() {
			return faultproxy.CutBefore
		}
		if request == faultproxy.Cancel {
			if !s.failover.TryRLock() {
				return faultproxy.CutBefore
			}
			defer s.failover.RUnlock()
		}
		odds := 100000
		if request == "commit" { // COMMIT is only a small share of all requests.
			odds = 1000
		}
		s.mu.Lock()
		chosen := random.IntN(odds)
		s.mu.Unlock()
		if s.faultsStopped.Load() || chosen >= len(names) {
			return faultproxy.None
		}
		link := linkFaults[names[chosen]]
		if !strings.HasPrefix(request, link.request) {
			return faultproxy.None
		}
		s.count(names[chosen])
		time.Sleep(link.pause)
		return link.fault
	}
}
