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

// bubble runs a test on a gate, in which nothing may be left: over months that would be every event's key.
func bubble(t *testing.T, test func(t *testing.T, g *Gate[string, int])) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		var g Gate[string, int]
		test(t, &g)
		synctest.Wait()
		if len(g.queues) != 0 {
			t.Errorf("%d keys remain in the gate", len(g.queues))
		}
	})
}

// enter goes through an open gate.
func enter(t *testing.T, g *Gate[string, int]) *Pass[string, int] {
	t.Helper()
	pass, err := new(Pass[string, int]).Enter(t.Context(), g, key, 0)
	if pass == nil || err != nil {
		t.Fatalf("Enter = %v, %v, want to be let in", pass, err)
	}
	return pass
}

func TestOneAtATimeFirstComeFirstServed(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, g *Gate[string, int]) {
		occupant := enter(t, g)
		ctx, cancel := context.WithCancel(t.Context())
		var order []int // guarded by the gate alone: the race detector notices two at once
		for i := range 20 {
			ctx, wait := ctx, time.Minute
			switch i % 4 {
			case 1:
				wait = time.Second // is over before the occupant leaves
			case 0, 2:
				ctx = t.Context()
			}
			go func() {
				pass, _ := new(Pass[string, int]).Enter(ctx, g, key, wait)
				if pass != nil {
					order = append(order, i)
				}
				pass.Leave()
			}()
			synctest.Wait() // it has queued
		}
		time.Sleep(2 * time.Second)
		cancel()
		synctest.Wait()
		if other, err := new(Pass[string, int]).Enter(t.Context(), g, "stripe/evt_2", 0); other == nil || err != nil {
			t.Errorf("another key: Enter = %v, %v", other, err)
		} else {
			other.Leave()
		}
		occupant.Leave()
		synctest.Wait()
		if want := []int{0, 2, 4, 6, 8, 10, 12, 14, 16, 18}; !slices.Equal(order, want) {
			t.Errorf("let in %v, want %v", order, want)
		}
	})
}

func TestManyAtOnce(t *testing.T) {
	t.Parallel()
	var g Gate[int, int]
	var visits [10]int // guarded by the gate alone
	var callers sync.WaitGroup
	for i := range 1000 {
		callers.Go(func() {
			pass, err := new(Pass[int, int]).Enter(t.Context(), &g, i%len(visits), time.Minute)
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

// Who is not let in asks the database, unless the gate knows that the key is held.
func TestWhoIsNotLetIn(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name string
		tell func(occupant *Pass[string, int])
		wait time.Duration
		want error
	}{
		{"nothing is known", func(*Pass[string, int]) {}, 0, nil},
		{"nothing is known after a wait", func(*Pass[string, int]) {}, time.Second, nil},
		{"the occupant has won", (*Pass[string, int]).MarkClaimed, -time.Second, ErrLocked},
		{"the occupant has won after a wait", (*Pass[string, int]).MarkClaimed, time.Second, ErrLocked},
		{"another process holds the key", (*Pass[string, int]).MarkLocked, time.Second, ErrLocked},
	} {
		bubble(t, func(t *testing.T, g *Gate[string, int]) {
			occupant := enter(t, g)
			c.tell(occupant)
			start := time.Now()
			for range 2 {
				pass, err := new(Pass[string, int]).Enter(t.Context(), g, key, c.wait)
				if pass != nil || !errors.Is(err, c.want) {
					t.Errorf("%s: Enter = %v, %v, want %v", c.name, pass, err, c.want)
				}
				pass.MarkClaimed() // none of ours: it may not touch the occupant's place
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
	bubble(t, func(t *testing.T, g *Gate[string, int]) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		occupant := enter(t, g)
		for _, situation := range []string{"in the queue", "before it", "at an open gate"} {
			if pass, err := new(Pass[string, int]).Enter(ctx, g, key, time.Minute); pass != nil || !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("%s: Enter = %v, %v", situation, pass, err)
			}
			if situation == "before it" {
				occupant.Leave()
			}
		}
	})
}

// A waiter whose wait ends while it is let in goes on. One whose context ends then hands the admission on. Lost, the
// admission would close the gate for ever.
func TestWaitEndsAtTheAdmission(t *testing.T) {
	t.Parallel()
	for range 50 { // select picks either
		bubble(t, func(t *testing.T, g *Gate[string, int]) {
			occupant := enter(t, g)
			waiter, _ := new(Pass[string, int]).enqueue(g, key, time.Minute)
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

func TestWhoHasLeftHasNoSay(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, g *Gate[string, int]) {
		first := enter(t, g)
		first.MarkClaimed()
		second, _ := new(Pass[string, int]).enqueue(g, key, time.Minute)
		first.Leave()
		first.Leave() // does not let a third in
		first.MarkClaimed()
		if pass, err := new(Pass[string, int]).Enter(t.Context(), g, key, 0); pass != nil || err != nil {
			t.Errorf("Enter = %v, %v, want neither: the second is inside, and has not won", pass, err)
		}
		second.Leave()
	})
}

// Behind an answer the queue goes on side by side, and is told of the answer. So is who comes later.
func TestAnAnswerEndsTheQueue(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, g *Gate[string, int]) {
		first := enter(t, g)
		var queue []*Pass[string, int]
		for range 4 {
			pass, _ := new(Pass[string, int]).enqueue(g, key, time.Minute)
			queue = append(queue, pass)
		}
		if first.RecentlyStored {
			t.Error("the first one is told of an answer")
		}
		first.LeaveStored(3, nil)
		if inside, waiting := g.queues[key].admitted, g.queues[key].waiting; inside != 3 || !slices.Equal(waiting, queue[3:]) {
			t.Errorf("%d are inside, and %d wait; want three, and the last one", inside, len(waiting))
		}
		for _, pass := range queue {
			if !pass.RecentlyStored {
				t.Error("one in the queue is not told")
			}
			pass.Leave()
		}
		late := enter(t, g)
		if !late.RecentlyStored {
			t.Error("one that comes later is not told")
		}
		late.Leave()
	})
}

// An answer is shared by who waited when it was asked for, however few may be inside. Whoever came later may know that
// it was forgotten since. Who does not share waits for a place, since it will ask the database.
func TestAnAnswerIsShared(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, g *Gate[string, int]) {
		queue := func() *Pass[string, int] {
			pass, _ := (&Pass[string, int]{AcceptsShared: true}).enqueue(g, key, time.Minute)
			return pass
		}
		requireAnswers := func(want []int, passes ...*Pass[string, int]) {
			t.Helper()
			for i, pass := range passes {
				got := 0
				if pass.Shared != nil {
					got = *pass.Shared
				}
				if got != want[i] {
					t.Errorf("pass %d has the answer %d, want %d", i, got, want[i])
				}
			}
		}
		holder := enter(t, g)
		a, b, c := queue(), queue(), queue()
		alone, _ := new(Pass[string, int]).enqueue(g, key, time.Minute)
		if holder.HasSharers() {
			t.Error("nobody has asked for an answer, and somebody shares it")
		}
		holder.MarkRequest()
		d, e, f := queue(), queue(), queue()
		if !holder.HasSharers() {
			t.Error("three share the answer, and nobody is said to")
		}
		holder.LeaveStored(2, pointerTo(1))
		requireAnswers([]int{1, 1, 1, 0, 0, 0, 0}, a, b, c, alone, d, e, f)
		if inside := g.queues[key].admitted; inside != 3 {
			t.Errorf("%d are inside, want the three that share", inside)
		}
		for _, pass := range []*Pass[string, int]{a, b, c, alone} {
			pass.LeaveStored(2, nil)
		}

		d.MarkRequest() // side by side with e, which asks later
		late := queue()
		e.MarkRequest()
		d.LeaveStored(2, pointerTo(2))
		requireAnswers([]int{2, 0}, f, late)
		e.LeaveStored(2, pointerTo(3))
		requireAnswers([]int{3}, late)
		f.Leave()
		late.Leave()
	})
}

func pointerTo(value int) *int { return &value }
