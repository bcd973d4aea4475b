package inbox

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// This file forms the groups of a shared statement. groups.go defines the terms.

// A group waits for the previous statement at most for the sum of the delays that this statement's members have set, counted from
// its start. A slower statement is mostly waiting for a disk, a replica or the network, so the next one runs concurrently.
const (
	delayPerCall = 400 * time.Microsecond

	// delayPerHandler is longer, because the handler's own transaction makes the wait a smaller part of an attempt. Larger groups
	// save the server's time.
	delayPerHandler = 2 * time.Millisecond
)

// errNoResult is what a member gets if its group's statement has panicked, or has not returned in time.
var errNoResult = fmt.Errorf("%w: the shared statement did not return", store.ErrOutcomeUnknown)

// grouper collects the members that arrive while a statement is running, and then runs one statement for all of them.
type grouper[Member, Result any] struct {
	// statement returns a result for each member, or an error.
	statement func(context.Context, []Member) ([]Result, error)

	// sharedCtx provides the context values of a statement that has several members. With a member's own context, the
	// statement would appear in that member's trace.
	sharedCtx context.Context
	timeout   time.Duration

	mu sync.Mutex
	// open is the group that takes new members, or nil.
	open   *group[Member, Result]
	latest startedStatement
}

// startedStatement lets the next group wait for a statement. It does not point to the statement's group, whose results
// would keep payloads in memory while the inbox is idle.
type startedStatement struct {
	done      <-chan struct{}
	waitUntil time.Time
}

type group[Member, Result any] struct {
	// members and the sum of their delays do not change once the group is no longer open.
	members []Member
	delay   time.Duration

	// previous is the statement that this group waits for.
	previous startedStatement
	// full is closed when the group has store.MaxGroup members.
	full chan struct{}

	// results and err are valid once done is closed.
	results []Result
	err     error
	done    chan struct{}
}

// join adds member to the open group, and returns its result. The caller that opens a group runs the statement, so that
// caller's ctx can cancel it for all members.
func (g *grouper[Member, Result]) join(ctx context.Context, member Member, delay time.Duration) (Result, error) {
	ctx, cancel := context.WithTimeout(ctx, g.timeout)
	defer cancel()

	var none Result
	own, place := g.add(member, delay)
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

func (g *grouper[Member, Result]) add(member Member, delay time.Duration) (own *group[Member, Result], place int) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.open == nil {
		g.open = &group[Member, Result]{previous: g.latest, full: make(chan struct{}), err: errNoResult, done: make(chan struct{})}
	}
	own = g.open
	own.members = append(own.members, member)
	own.delay += delay
	if len(own.members) == store.MaxGroup {
		g.closeOpenGroup()
		close(own.full)
	}
	return own, len(own.members) - 1
}

// closeOpenGroup makes later members form a new group, which waits for this one. The caller must hold g.mu.
func (g *grouper[Member, Result]) closeOpenGroup() {
	g.latest = startedStatement{done: g.open.done, waitUntil: time.Now().Add(g.open.delay)}
	g.open = nil
}

// start waits until the previous statement returns, own is full, or the wait expires. It then closes own to new members.
func (g *grouper[Member, Result]) start(own *group[Member, Result]) {
	if wait := time.Until(own.previous.waitUntil); wait > 0 {
		select {
		case <-own.previous.done:
		case <-own.full:
		case <-time.After(wait):
		}
	}
	// The members of a group get their results together, so other workers are often about to call join too. Yield to let them in.
	runtime.Gosched()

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
