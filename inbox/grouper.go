package inbox

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// waitPerMember limits how long after its start a statement holds up the next group. A slower one is mostly waiting for a disk,
// a replica or the network, and the next one can do that at the same time.
const waitPerMember = 400 * time.Microsecond

// errNoResult is the error of the members whose statement has panicked, or has not returned in time.
var errNoResult = fmt.Errorf("%w: the shared statement did not return", store.ErrOutcomeUnknown)

// grouper collects the callers that arrive while a statement runs, and runs the next one for all of them.
type grouper[Member, Result any] struct {
	// statement returns a result for each member, or an error.
	statement func(context.Context, []Member) ([]Result, error)

	// sharedCtx has the values for a statement of several members, which must not appear in the trace of any one of them.
	sharedCtx context.Context
	timeout   time.Duration

	mu sync.Mutex
	// open is the group that takes new members, or nil.
	open   *group[Member, Result]
	latest startedStatement
}

// startedStatement is what a group waits for. It does not refer to the results, so that an idle inbox keeps no payloads.
type startedStatement struct {
	done      <-chan struct{}
	waitUntil time.Time
}

type group[Member, Result any] struct {
	// members does not change once the group is no longer open.
	members []Member

	previous startedStatement
	full     chan struct{}

	// results and err are valid once done is closed.
	results []Result
	err     error
	done    chan struct{}
}

// join returns the statement's result for member. The first member of a group runs the statement, and its ctx can cancel it.
func (g *grouper[Member, Result]) join(ctx context.Context, member Member) (Result, error) {
	ctx, cancel := context.WithTimeout(ctx, g.timeout)
	defer cancel()

	var none Result
	own, place := g.add(member)
	if place == 0 {
		g.start(own)
		g.run(ctx, own)
	} else {
		select {
		case <-own.done:
		case <-ctx.Done():
			return none, store.WithContextError(ctx, errNoResult)
		}
	}
	if own.err != nil {
		return none, own.err
	}
	return own.results[place], nil
}

func (g *grouper[Member, Result]) add(member Member) (own *group[Member, Result], place int) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.open == nil {
		g.open = &group[Member, Result]{previous: g.latest, full: make(chan struct{}), err: errNoResult, done: make(chan struct{})}
	}
	own = g.open
	own.members = append(own.members, member)
	if len(own.members) == store.MaxGroup {
		g.closeOpenGroup()
		close(own.full)
	}
	return own, len(own.members) - 1
}

// closeOpenGroup requires g.mu.
func (g *grouper[Member, Result]) closeOpenGroup() {
	wait := time.Duration(len(g.open.members)) * waitPerMember
	g.latest = startedStatement{done: g.open.done, waitUntil: time.Now().Add(wait)}
	g.open = nil
}

// start waits for the previous statement, and then closes a group to new members.
func (g *grouper[Member, Result]) start(own *group[Member, Result]) {
	if wait := time.Until(own.previous.waitUntil); wait > 0 {
		select {
		case <-own.previous.done:
		case <-own.full:
		case <-time.After(wait):
		}
	}
	runtime.Gosched() // Those who shared the last step with this member are runnable, and about to join.

	g.mu.Lock()
	defer g.mu.Unlock()
	if g.open == own {
		g.closeOpenGroup()
	}
}

func (g *grouper[Member, Result]) run(ctx context.Context, own *group[Member, Result]) {
	defer close(own.done)
	statementCtx := ctx
	if len(own.members) > 1 {
		shared, cancel := context.WithCancel(g.sharedCtx)
		context.AfterFunc(ctx, cancel) // ctx ends when join returns, at the latest.
		statementCtx = shared
	}
	results, err := g.statement(statementCtx, own.members)
	own.results = results
	own.err = store.WithContextError(ctx, err)
}
