package gormtest

import (
	"errors"
	"fmt"
	"net"
	"regexp"
	"slices"
	"strings"
)

// These are the errors of the request that is interrupted.
var (
	// errBroken is transient, like the error of a real connection, so that it overrules a handler's ErrSkip.
	errBroken error = &net.OpError{Op: "gormtest", Err: errors.New("simulated connection failure")}

	// errBrokenClaim is not transient. If webhook.Handler could retry every crash, no failure would reach the code around it.
	errBrokenClaim = errors.New("gormtest: simulated connection failure")
)

// crashTiming is when a connection breaks, relative to a request.
type crashTiming string

const (
	noCrash     crashTiming = ""
	crashBefore crashTiming = "before" // The server does not receive the request.
	crashAfter  crashTiming = "after"  // The server executes the request, and its reply is lost.
)

var crashTimings = []crashTiming{crashBefore, crashAfter}

// requestKind groups a delivery's requests for counting.
type requestKind struct {
	verb      string
	inClaimTx bool

	// afterCommit reports that the delivery has already committed a key.
	afterCommit bool
}

// verbPattern matches nothing if the SQL begins with a comment, whose text can differ between deliveries.
var verbPattern = regexp.MustCompile(`^\w+`)

// request is a statement at which a delivery can crash.
type request struct {
	statement Statement
	kind      requestKind

	// occurrence is the number of earlier requests of that kind in the delivery.
	occurrence int
}

// crashPoint identifies a crash across deliveries. A request's position among all requests would shift with a cache, and
// its text or source line would give each branch of a handler its own points, which need more events.
type crashPoint struct {
	kind       requestKind
	occurrence int
	timing     crashTiming
}

func (r request) point(timing crashTiming) crashPoint {
	return crashPoint{kind: r.kind, occurrence: r.occurrence, timing: timing}
}

// location describes a crash to the user.
func (r request) location(timing crashTiming) string {
	return fmt.Sprintf("%s %s (%s)", timing, abbreviate(r.statement.Text), r.statement.Caller)
}

// requestList has the requests of one delivery, in order.
type requestList []request

// next returns the request of a statement that follows those in the list.
func (l requestList) next(statement Statement) request {
	kind := requestKind{
		verb:        strings.ToUpper(verbPattern.FindString(strings.TrimSpace(statement.Text))),
		inClaimTx:   statement.inClaimTx,
		afterCommit: l.count(requestKind{verb: textCommit, inClaimTx: true}) > 0,
	}
	return request{statement: statement, kind: kind, occurrence: l.count(kind)}
}

func (l requestList) count(kind requestKind) (count int) {
	for _, r := range l {
		if r.kind == kind {
			count++
		}
	}
	return count
}

func (l requestList) hasSQL(text string) bool {
	return slices.ContainsFunc(l, func(r request) bool { return r.statement.Text == text })
}

// crashCoverage tracks the crashes of one call of [CrashPoints].
type crashCoverage struct {
	// required has the requests of a whole delivery. Each of its points must be tested.
	required requestList

	tested map[crashPoint]bool

	// locations has the location of each crash so far.
	locations []string
}

// remaining returns the number of required points that are untested.
func (c *crashCoverage) remaining() (count int) {
	for _, r := range c.required {
		for _, timing := range crashTimings {
			if !c.tested[r.point(timing)] {
				count++
			}
		}
	}
	return count
}

// chooseUntested returns an untested crash at the last request of a delivery so far, and counts it as tested. It returns
// noCrash if there is none.
//
// An event without its data can send other requests than the required delivery. Crashing them would blame the crash for
// that event's failure. So an unexpected rollback is spared, as is any delivery after the last required crash, unless it is longer.
func (c *crashCoverage) chooseUntested(sent requestList) crashTiming {
	last := sent[len(sent)-1]
	isUnexpectedRollback := last.kind.verb == textRollback && c.required.count(last.kind) == 0
	isCovered := c.remaining() == 0 && len(sent) <= len(c.required)
	if isUnexpectedRollback || isCovered {
		return noCrash
	}
	for _, timing := range crashTimings {
		if !c.tested[last.point(timing)] {
			c.tested[last.point(timing)] = true
			c.locations = append(c.locations, last.location(timing))
			return timing
		}
	}
	return noCrash
}

// hasTestedTheEnd reports whether a delivery has crashed at the last required point, and so has sent all of its requests.
func (c *crashCoverage) hasTestedTheEnd(crashed requestList) bool {
	end := c.required[len(c.required)-1].point(crashAfter)
	return c.tested[end] && crashed[len(crashed)-1].point(crashAfter) == end
}

// requireInstead replaces the required delivery with one that did the same work without some of its requests, as with a
// warm cache. Later requests of their kind have moved to points that were tested on other statements, so those are repeated.
func (c *crashCoverage) requireInstead(shorter requestList) {
	for _, r := range shorter {
		mayHaveMoved := shorter.count(r.kind) < c.required.count(r.kind)
		sqlVaries := !c.required.hasSQL(r.statement.Text) // It would always look untested.
		if !mayHaveMoved || sqlVaries {
			continue
		}
		for _, timing := range crashTimings {
			if !slices.Contains(c.locations, r.location(timing)) {
				delete(c.tested, r.point(timing))
			}
		}
	}
	c.required = shorter
}

// crashPlan follows one delivery, and breaks a connection at most once.
type crashPlan struct {
	// choose returns whether to crash at the last request so far.
	choose func(sent requestList) crashTiming

	// sent has the requests up to the crash.
	sent requestList

	// location describes the crash. It is "" until then.
	location string
}

func (p *crashPlan) hasCrashed() bool { return p.location != "" }

func (r *Recorder) setCrashPlan(plan *crashPlan) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.crashPlan = plan
}

// countRequest adds the most recently recorded statement to the crash plan. It returns when the connection must break,
// or noCrash. The request must then fail with the returned error, which is usualErr unless the request is a delivery's own claim.
func (r *Recorder) countRequest(usualErr error) (crashTiming, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	plan := r.crashPlan
	if plan == nil || plan.hasCrashed() {
		return noCrash, nil
	}
	next := plan.sent.next(r.statements[len(r.statements)-1])
	plan.sent = append(plan.sent, next)

	timing := plan.choose(plan.sent)
	if timing == noCrash {
		return noCrash, nil
	}
	plan.location = next.location(timing)
	isOutermostClaim := r.isClaim(next.statement.Text) && !next.kind.inClaimTx
	if isOutermostClaim {
		return timing, errBrokenClaim
	}
	return timing, usualErr
}
