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

// nemesis has faults that come one after the other. Those of several meet, as far as their turns let them.
type nemesis struct {
	faults map[string]fault
	pause  time.Duration // on average
	turn   sync.Locker
}

// strike makes one of the faults after the other, until the storm is over. What could not be done does not count.
func (s *storm) strike(ctx context.Context, random *rand.Rand, n nemesis) {
	names := slices.Sorted(maps.Keys(n.faults))
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Duration(rand.ExpFloat64() * float64(n.pause))): // faults meet, and healthy stretches come between them
		}
		name := names[random.IntN(len(names))]
		n.turn.Lock()
		if n.faults[name](s, random) == nil {
			s.count(name)
		}
		n.turn.Unlock()
	}
}

type fault func(*storm, *rand.Rand) error

// faults befall the application from outside, and leave nothing behind.
var faults = map[string]fault{
	"worker killed": func(s *storm, random *rand.Rand) error { return s.signal(random, syscall.SIGKILL, 0) },
	"worker frozen": func(s *storm, random *rand.Rand) error { return s.signal(random, syscall.SIGSTOP, 3*time.Second) },

	"migrations.Up": func(s *storm, _ *rand.Rand) error { return migrations.Up(context.Background(), s.db) },
}

// signal ends a worker, or stops one for a while.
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

func sends(statements ...string) fault { return holds(0, statements...) }

// holds sends statements, and keeps their locks for a while. Then it closes the connection, whatever that is in.
func holds(pause time.Duration, statements ...string) fault {
	return func(s *storm, _ *rand.Rand) error {
		ctx, cancel := context.WithTimeout(context.Background(), patience)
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

// linkFaults befall requests of the workers to the server, by how their SQL begins.
var linkFaults = map[string]struct {
	request string
	pause   time.Duration
	fault   faultproxy.Fault
}{
	"link cut before COMMIT":    {"commit", 0, faultproxy.CutBefore},
	"link cut after COMMIT":     {"commit", 0, faultproxy.CutAfter},
	"COMMIT delayed":            {"commit", 500 * time.Millisecond, faultproxy.None},
	"link cut before a request": {"", 0, faultproxy.CutBefore},
	"link cut after a request":  {"", 0, faultproxy.CutAfter},
	"link silent":               {"", 6 * time.Second, faultproxy.CutBefore}, // for longer than a sender waits
}

// disturb is the proxy's plan in the storm.
func (s *storm) disturb() faultproxy.Plan {
	random := rand.New(rand.NewPCG(s.seed, senders+3))
	names := slices.Sorted(maps.Keys(linkFaults))
	return func(request string) faultproxy.Fault {
		if request == faultproxy.Cancel {
			if !s.failover.TryRLock() {
				return faultproxy.CutBefore
			}
			defer s.failover.RUnlock()
		}
		odds := 100000
		if request == "commit" { // most requests are others
			odds = 1000
		}
		s.mu.Lock()
		chosen := random.IntN(odds)
		s.mu.Unlock()
		if s.calm.Load() || chosen >= len(names) || !strings.HasPrefix(request, linkFaults[names[chosen]].request) {
			return faultproxy.None
		}
		s.count(names[chosen])
		time.Sleep(linkFaults[names[chosen]].pause)
		return linkFaults[names[chosen]].fault
	}
}
