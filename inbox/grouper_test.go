package inbox

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// ownerKey is the context key of a member's number, or of "run".
type ownerKey struct{}

// groupRig has a grouper whose statement negates its members. It needs synctest's clock.
type groupRig struct {
	t       *testing.T
	grouper grouper[int, int]

	// endings takes what the oldest running statement does before it returns.
	endings chan func(context.Context) error

	mu     sync.Mutex
	sizes  []int
	owners []any
	errs   map[int]error
}

func withGroupRig(t *testing.T, test func(*testing.T, *groupRig)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		r := &groupRig{t: t, endings: make(chan func(context.Context) error), errs: make(map[int]error)}
		r.grouper = grouper[int, int]{statement: r.statement, sharedCtx: context.WithValue(t.Context(), ownerKey{}, "run"), timeout: time.Second}
		defer close(r.endings)
		test(t, r)
	})
}

func (r *groupRig) statement(ctx context.Context, members []int) (results []int, err error) {
	r.mu.Lock()
	r.sizes = append(r.sizes, len(members))
	r.owners = append(r.owners, ctx.Value(ownerKey{}))
	r.mu.Unlock()
	for _, member := range members {
		results = append(results, -member)
	}
	if ending := <-r.endings; ending != nil {
		err = ending(ctx)
	}
	return results, err
}

// join starts the members from 1 to last, in that order.
func (r *groupRig) join(last int) {
	for member := 1; member <= last; member++ {
		go func() {
			defer func() { _ = recover() }()
			result, err := r.grouper.join(context.WithValue(context.Background(), ownerKey{}, member), member, delayPerCall)
			want := -member
			if err != nil {
				want = 0
			}
			if result != want {
				r.t.Errorf("member %d got %d with the error %v, want %d", member, result, err, want)
			}
			r.mu.Lock()
			defer r.mu.Unlock()
			r.errs[member] = err
		}()
		synctest.Wait()
	}
}

func (r *groupRig) end(ending func(context.Context) error) {
	r.endings <- ending
	synctest.Wait()
}

func (r *groupRig) requireSizes(want ...int) {
	r.t.Helper()
	synctest.Wait()
	r.mu.Lock()
	defer r.mu.Unlock()
	if !slices.Equal(r.sizes, want) {
		r.t.Errorf("got statements with %v members, want %v", r.sizes, want)
	}
}

func (r *groupRig) requireReturned(member int, want error) {
	r.t.Helper()
	synctest.Wait()
	r.mu.Lock()
	defer r.mu.Unlock()
	if err, returned := r.errs[member]; !returned || !errors.Is(err, want) {
		r.t.Errorf("member %d: got the error %v (returned: %t), want %v", member, err, returned, want)
	}
}

func TestGroupHasThoseWhoArriveDuringAStatement(t *testing.T) {
	t.Parallel()
	withGroupRig(t, func(t *testing.T, r *groupRig) {
		r.join(4)
		r.requireSizes(1)
		r.end(nil)
		r.requireSizes(1, 3)
		r.end(nil)
		r.requireReturned(4, nil)
		if want := []any{1, "run"}; !slices.Equal(r.owners, want) {
			t.Errorf("the statements had the contexts of %v, want %v", r.owners, want)
		}
	})
}

func TestGroupDoesNotWaitIfFullOrForASlowStatement(t *testing.T) {
	t.Parallel()
	withGroupRig(t, func(_ *testing.T, r *groupRig) {
		r.join(1 + store.MaxGroup + 2)
		r.requireSizes(1, store.MaxGroup)
		time.Sleep(store.MaxGroup * delayPerCall)
		r.requireSizes(1, store.MaxGroup, 2)
	})
}

func TestGroupReleasesItsMembersAfterAPanic(t *testing.T) {
	t.Parallel()
	withGroupRig(t, func(_ *testing.T, r *groupRig) {
		r.join(3)
		r.end(nil)
		r.end(func(context.Context) error { panic("in the driver") })
		r.requireReturned(3, store.ErrOutcomeUnknown)
	})
}

func TestGroupTimesOutIfTheDriverIgnoresItsContext(t *testing.T) {
	t.Parallel()
	withGroupRig(t, func(_ *testing.T, r *groupRig) {
		r.join(3)
		r.end(nil)
		time.Sleep(r.grouper.timeout)
		r.requireReturned(3, store.ErrOutcomeUnknown)
		r.end(context.Context.Err)
		r.requireReturned(2, context.DeadlineExceeded)
	})
}
