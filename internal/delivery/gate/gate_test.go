package gate

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

const key = "stripe/evt_1"

// withGate runs a test on virtual time, and checks that no key remains in the gate. A leak would grow with every event.
func withGate(t *testing.T, test func(t *testing.T, g *Gate[string])) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		var g Gate[string]
		test(t, &g)
		synctest.Wait()
		if len(g.queues) != 0 {
			t.Errorf("%d keys remain in the gate", len(g.queues))
		}
	})
}

// enter returns a pass that is admitted without waiting.
func enter(t *testing.T, g *Gate[string]) *Pass[string] {
	t.Helper()
	pass, err := new(Pass[string]).Enter(t.Context(), g, key, 0)
	if pass == nil || err != nil {
		t.Fatalf("Enter = %v, %v, want an admitted pass", pass, err)
	}
	return pass
}

func TestAdmitsOneCallerAtATimeInOrder(t *testing.T) {
	t.Parallel()
	withGate(t, func(t *testing.T, g *Gate[string]) {
		occupant := enter(t, g)
		ctx, cancel := context.WithCancel(t.Context())
		var order []int // Only the gate guards this, so the race detector finds concurrent admissions.
		for i := range 20 {
			ctx := ctx
			wait := time.Minute
			switch i % 4 {
			case 1:
				wait = time.Second // This ends before the occupant leaves.
			case 0, 2:
				ctx = t.Context()
			}
			go func() {
				pass, _ := new(Pass[string]).Enter(ctx, g, key, wait)
				if pass != nil {
					order = append(order, i)
				}
				pass.Leave()
			}()
			synctest.Wait() // The caller has queued.
		}
		time.Sleep(2 * time.Second)
		cancel()
		synctest.Wait()
		if other, err := new(Pass[string]).Enter(t.Context(), g, "stripe/evt_2", 0); other == nil || err != nil {
			t.Errorf("another key: Enter = %v, %v", other, err)
		} else {
			other.Leave()
		}
		occupant.Leave()
		synctest.Wait()
		if want := []int{0, 2, 4, 6, 8, 10, 12, 14, 16, 18}; !slices.Equal(order, want) {
			t.Errorf("admitted %v, want %v", order, want)
		}
	})
}

func TestOnlyACallerThatWaitedIsQueued(t *testing.T) {
	t.Parallel()
	withGate(t, func(t *testing.T, g *Gate[string]) {
		first := enter(t, g)
		if first.Queued() {
			t.Error("the first caller is queued")
		}
		time.AfterFunc(time.Second, first.Leave)
		second, err := new(Pass[string]).Enter(t.Context(), g, key, time.Minute)
		if second == nil || err != nil {
			t.Fatalf("Enter = %v, %v, want an admitted pass", second, err)
		}
		defer second.Leave()
		if !second.Queued() {
			t.Error("the second caller is not queued")
		}
	})
}

func TestManyConcurrentCallers(t *testing.T) {
	t.Parallel()
	var g Gate[int]
	var visits [10]int // Only the gate guards this.
	var callers sync.WaitGroup
	for i := range 1000 {
		callers.Go(func() {
			pass, err := new(Pass[int]).Enter(t.Context(), &g, i%len(visits), time.Minute)
			if err != nil {
				t.Error(err)
			}
			visits[i%len(visits)]++
			pass.Leave()
		})
	}
	callers.Wait()
	if want := [10]int{100, 100, 100, 100, 100, 100, 100, 100, 100, 100}; visits != want || len(g.queues) != 0 {
		t.Errorf("visits: %v; keys that remain: %d", visits, len(g.queues))
	}
}

// A caller that is not admitted queries the database, unless the gate knows that the key is held.
func TestCallerThatIsNotAdmitted(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name string
		mark func(occupant *Pass[string])
		wait time.Duration
		want error
	}{
		{"nothing is known", func(*Pass[string]) {}, 0, nil},
		{"nothing is known after a wait", func(*Pass[string]) {}, time.Second, nil},
		{"the occupant has claimed", (*Pass[string]).MarkClaimed, -time.Second, ErrLocked},
		{"the occupant has claimed after a wait", (*Pass[string]).MarkClaimed, time.Second, ErrLocked},
		{"another process holds the key", (*Pass[string]).MarkLocked, time.Second, ErrLocked},
	} {
		withGate(t, func(t *testing.T, g *Gate[string]) {
			occupant := enter(t, g)
			c.mark(occupant)
			start := time.Now()
			for range 2 {
				pass, err := new(Pass[string]).Enter(t.Context(), g, key, c.wait)
				if pass != nil || !errors.Is(err, c.want) {
					t.Errorf("%s: Enter = %v, %v, want %v", c.name, pass, err, c.want)
				}
				pass.MarkClaimed() // A nil pass must not affect the occupant.
				pass.Leave()
			}
			if waited := time.Since(start); waited != 2*max(c.wait, 0) {
				t.Errorf("%s: waited %v", c.name, waited)
			}
			occupant.Leave()
		})
	}
}

func TestEndedContext(t *testing.T) {
	t.Parallel()
	withGate(t, func(t *testing.T, g *Gate[string]) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		occupant := enter(t, g)
		for _, situation := range []string{"in the queue", "before it", "at an open gate"} {
			if pass, err := new(Pass[string]).Enter(ctx, g, key, time.Minute); pass != nil || !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("%s: Enter = %v, %v", situation, pass, err)
			}
			if situation == "before it" {
				occupant.Leave()
			}
		}
	})
}

// A caller whose wait ends as it is admitted proceeds. One whose context ends at that moment passes the admission on;
// otherwise the key would be blocked forever.
func TestWaitEndsAtTheAdmission(t *testing.T) {
	t.Parallel()
	for range 50 { // select picks a case at random.
		withGate(t, func(t *testing.T, g *Gate[string]) {
			occupant := enter(t, g)
			waiter, _ := new(Pass[string]).enqueue(g, key, time.Minute)
			ctx, cancel := context.WithCancel(t.Context())
			occupant.Leave()
			if pass, err := waiter.expire(); pass != waiter || err != nil {
				t.Errorf("expire = %v, %v, want the pass", pass, err)
			}
			cancel()
			if pass, err := waiter.await(ctx, time.Minute); pass != nil || !errors.Is(err, context.Canceled) {
				t.Errorf("await = %v, %v, want context.Canceled", pass, err)
			}
		})
	}
}

func TestPassHasNoEffectAfterLeaving(t *testing.T) {
	t.Parallel()
	withGate(t, func(t *testing.T, g *Gate[string]) {
		first := enter(t, g)
		first.MarkClaimed()
		second, _ := new(Pass[string]).enqueue(g, key, time.Minute)
		first.Leave()
		first.Leave() // This must not admit a third caller.
		first.MarkClaimed()
		if pass, err := new(Pass[string]).Enter(t.Context(), g, key, 0); pass != nil || err != nil {
			t.Errorf("Enter = %v, %v, want neither: the second is admitted, and has not claimed", pass, err)
		}
		second.Leave()
	})
}

// After a stored result, the queue proceeds concurrently. Waiting and later callers get the hint.
func TestStoredResultAdmitsSeveralCallers(t *testing.T) {
	t.Parallel()
	withGate(t, func(t *testing.T, g *Gate[string]) {
		first := enter(t, g)
		var queue []*Pass[string]
		for range 4 {
			pass, _ := new(Pass[string]).enqueue(g, key, time.Minute)
			queue = append(queue, pass)
		}
		if first.RecentlyStored {
			t.Error("the first caller got RecentlyStored")
		}
		first.LeaveStored(3)
		if q := g.queues[key]; q.admitted != 3 || !slices.Equal(q.waiting, queue[3:]) {
			t.Errorf("got %d admitted and %d waiting, want 3 and the last caller", q.admitted, len(q.waiting))
		}
		for _, pass := range queue {
			if !pass.RecentlyStored {
				t.Error("a waiting caller did not get RecentlyStored")
			}
			pass.Leave()
		}
		late := enter(t, g)
		if !late.RecentlyStored {
			t.Error("a later caller did not get RecentlyStored")
		}
		late.Leave()
	})
}
