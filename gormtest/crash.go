package gormtest

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
)

// maxRequests limits the database requests of one delivery. More indicate a loop, or would make the test too slow.
const maxRequests = 200

// firstCrashedEvent follows the events that have no crash.
const firstCrashedEvent = 2

// inboxAdvice ends the failures that a worker of an inbox can cause.
const inboxAdvice = "for an inbox, see the documentation of CrashPoints"

// CrashPoints tests that a handler processes an event exactly once, wherever its database connection breaks. It breaks the
// connection before and after each request of a delivery, including COMMIT, and then redelivers the event. db and deliver
// have the same requirements as for [Hammer]. The test passes if:
//
//   - a delivery calls Idempotent or Do, or stores the event for a worker, before it reports success;
//   - the interrupted delivery committed a key, or returned an error for which [idempotency.Decide] returns Retry or Pause;
//   - the retry succeeds, and a further duplicate gets the same response and changes nothing;
//   - the event changed as many rows as event 1, which gets no crash.
//
// Each crash uses a new event, so give each event its own data, such as an order. If the data runs out, the failure says
// for how many events to seed. Call CrashPoints once for each branch of the handler.
//
// Test the handler of an inbox without its inbox: pass it to webhook.Handler, or call it in Do. A worker gets no crashes,
// so a faulty handler would pass.
//
// # Limitations
//
// CrashPoints [misses some bugs], including these:
//
//   - a misplaced write that changes nothing when it is repeated, such as a status update or Inbox.Add
//   - a write that only event 0 makes, or a request that a cache sometimes skips
//   - an ignored error of one call, if a delivery makes two
//   - state that a real crash would lose, because the process keeps its memory
//
// Pass a table to [WithExempt] if you can afford to lose its writes after the commit, if an update sets only its timestamp,
// or if a batch updates one of its rows for all events.
//
// [misses some bugs]: https://github.com/gorm-idempotency/idempotency/blob/main/docs/testing.md#which-test-finds-which-bug
func CrashPoints(t testing.TB, db *gorm.DB, deliver Deliver, opts ...Option) {
	t.Helper()
	c := &crashTest{harness: newHarness(t, db, deliver, opts)}
	defer c.close()
	c.deliverBaseline()

	for event := firstCrashedEvent; event < firstCrashedEvent+len(crashTimings)*maxRequests; event++ {
		crashed := c.checkEvent(event)
		if !crashed && c.coverage.remaining() == 0 {
			c.requireWriteBeforeSuccess()
			t.Logf("gormtest: tested %d crash points; each event was processed exactly once", len(c.coverage.locations))
			return
		}
	}
	t.Fatalf("gormtest: a delivery makes more than %d database requests: check for a loop, or test a smaller event", maxRequests)
}

// crashTest is one call of [CrashPoints].
type crashTest struct {
	*harness

	// baseline has the changes of event 1, which every crashed event must equal. Event 0 may behave differently on empty tables.
	baseline changeSet

	coverage crashCoverage

	// neededEvents is the number of events that the test will use, as far as it knows.
	neededEvents int
}

// deliverBaseline delivers events 0 and 1 without a crash.
func (c *crashTest) deliverBaseline() {
	c.t.Helper()
	response, firstChanges := c.deliverNew(0)
	c.planEvents(firstCrashedEvent, len(crashTimings)*len(c.Statements()))
	c.requireReplay(0, response)
	firstRows := c.changedRows
	firstResponses := c.countKeys(hasSuccessStatus)

	rehearsal := &crashPlan{choose: func(requestList) crashTiming { return noCrash }}
	c.setCrashPlan(rehearsal)
	response, err := c.deliver(c.db, 1)
	c.setCrashPlan(nil)
	if err != nil {
		c.t.Fatalf("gormtest: event 1 failed (first delivery): %v\n%s", err, c.seedAdvice(1))
	}
	c.coverage = crashCoverage{required: rehearsal.sent, tested: make(map[crashPoint]bool)}
	c.baseline = c.requireClaim(1, response)
	c.requireReplay(1, response)
	c.requireSomeChange(response)

	// A write before the claim is repeated by a retry, and one in the key's transaction commits with the key.
	sinceClaim := firstChanges[slices.IndexFunc(firstChanges, change.isClaim):]
	wroteOutside := slices.ContainsFunc(sinceClaim, func(row change) bool { return row.kind().outsideClaimTx })
	onlyFirstWrote := c.changedRows == firstRows
	responded := c.countKeys(hasSuccessStatus) > firstResponses
	if wroteOutside && onlyFirstWrote && !responded && !c.allowNoChanges {
		c.t.Fatalf("gormtest: event 0 wrote outside its handler's transaction, but event 1 changed no row, "+
			"so the crashes would not test that write; response: %s\n"+
			"give each event its own data, such as an order, and seed data for at least %d events\n"+
			"if the handler normally changes no rows, use WithoutRows", abbreviate(response), c.neededEvents)
	}
	c.logUntestedTables(firstChanges)
}

// requireWriteBeforeSuccess fails the test if a delivery only reads before it returns. Its key may still appear, from a
// goroutine that no crash reaches. The write need not be the claim, because an endpoint may store the event for a worker.
func (c *crashTest) requireWriteBeforeSuccess() {
	c.t.Helper()
	syntax := c.dialect.Syntax()
	mayWrite := func(r request) bool {
		text := r.statement.Text
		callsFunction := syntax.IsRead(text) && !syntax.ChangesNothing(text)
		return r.kind.inClaimTx || syntax.ModifiesRows(text) || callsFunction
	}
	if !slices.ContainsFunc(c.coverage.required, mayWrite) {
		c.t.Fatalf("gormtest: a delivery succeeded before it sent any write on the test's handle, so a crash can lose its event\n" +
			"report success only after Idempotent, Do or Inbox.Add has returned, not after starting a goroutine that calls it\n" +
			"if the code already does, pass it the db argument of your Deliver function for every event\n" +
			"if it stores the event elsewhere, such as in a queue, test the function that consumes it instead")
	}
}

// logUntestedTables names the tables that only event 0 has changed. That is correct for a row that is created once.
func (c *crashTest) logUntestedTables(firstChanges changeSet) {
	c.t.Helper()
	tested := c.baseline.counts()
	var tables []string
	for _, row := range firstChanges {
		if tested[row.kind()] == 0 && !slices.Contains(tables, row.table) {
			tables = append(tables, row.table)
		}
	}
	if len(tables) > 0 {
		c.t.Logf("gormtest: event 0 changed rows in %s, but event 1 did not, so those writes are not tested: "+
			"if every event should make them, give each its own data", strings.Join(tables, ", "))
	}
}

// planEvents notes that a number of crashes will follow, beginning with an event. One more event shows that no point is left.
func (c *crashTest) planEvents(event, crashes int) { c.neededEvents = event + crashes + 1 }

// checkEvent delivers an event with a crash at its first untested point, if it has one, and checks the outcome.
func (c *crashTest) checkEvent(event int) (crashed bool) {
	c.t.Helper()
	c.planEvents(event, c.coverage.remaining())
	plan := &crashPlan{choose: c.coverage.chooseUntested}
	c.setCrashPlan(plan)
	quiet := c.db.Session(&gorm.Session{Logger: logger.Discard}) // GORM's errors would bury the test's own output.
	response, err := c.deliver(quiet, event)
	c.setCrashPlan(nil)
	if !plan.hasCrashed() {
		c.checkWithoutCrash(event, plan.sent, err)
		return false
	}
	c.checkRecovery(event, plan.location, response, err)
	if c.coverage.remaining() > 0 && c.coverage.hasTestedTheEnd(plan.sent) {
		c.coverage.requireInstead(plan.sent)
	}
	return true
}

// checkWithoutCrash checks a delivery that has reached no untested point. If points remain, it must have done all of its work.
func (c *crashTest) checkWithoutCrash(event int, sent requestList, err error) {
	c.t.Helper()
	if c.coverage.remaining() == 0 && !isFatal(err) {
		return
	}
	if err != nil {
		c.t.Fatalf("gormtest: event %d failed without a crash: %v\n%s", event, err, c.seedAdvice(event))
	}
	if difference, differs := c.compareWithBaseline(c.collectChanges()); differs {
		c.t.Fatalf("gormtest: event %d ended before the remaining crash points\n%s as for event 1\n%s%s",
			event, difference, c.seedAdvice(event), difference.timestampAdvice())
	}
	c.coverage.requireInstead(sent)
}

// checkRecovery redelivers an event, and compares its changes with the baseline. response and err are the results of the
// delivery that crashed.
func (c *crashTest) checkRecovery(event int, location, response string, err error) {
	c.t.Helper()
	if isFatal(err) {
		c.t.Fatalf("gormtest: event %d failed when the connection broke %s: %v", event, location, err)
	}
	succeeded := err == nil
	changes := c.collectChanges()
	committed := changes.claims() > 0
	if succeeded && !committed {
		c.t.Fatalf("gormtest: event %d was acknowledged but not committed when the connection broke %s\n"+
			"report success only if Idempotent or Do returns no error; "+inboxAdvice, event, location)
	}

	retryResponse, retryErr := c.retry(event, changes)
	if retryErr != nil {
		c.t.Fatalf("gormtest: event %d failed (retried because the connection broke %s): %v\n%s", event, location, retryErr, c.seedAdvice(event))
	}
	if isSkip(err) && !committed { // The retry was not skipped, so the crash has caused the skip.
		c.t.Fatalf("gormtest: event %d was acknowledged with ErrSkip but not committed when the connection broke %s\n"+
			"return the database's error, and skip only after a specific one, such as gorm.ErrRecordNotFound", event, location)
	}
	wouldBeDropped := idempotency.Decide(err) == idempotency.DeadLetter
	if wouldBeDropped && changes.claims() < c.baseline.claims() {
		c.t.Fatalf("gormtest: event %d got an error for which Decide returns DeadLetter, but was not committed, when the connection broke %s: %v\n"+
			"a queue would not deliver it again: return the database's error, and use Permanent only after a specific one", event, location, err)
	}
	if succeeded {
		c.requireSameResponse(event, response, retryResponse)
	}
	changes = append(changes, c.collectChanges()...)
	if difference, differs := c.compareWithBaseline(changes); differs {
		c.t.Fatalf("gormtest: event %d was retried because the connection broke %s\n%s as without a crash%s\n%s%s",
			event, location, difference, c.describeOutsideWrites(changes), c.crashAdvice(event, difference), difference.timestampAdvice())
	}
	c.requireReplay(event, retryResponse)
}

// retry delivers a crashed event again. A skip is an error unless the crashed delivery has committed the event.
func (c *crashTest) retry(event int, crashed changeSet) (string, error) {
	if crashed.claims() > 0 {
		return c.redeliver(event)
	}
	return c.deliver(c.db, event)
}

// countDifference is a number of changes that differs from the baseline.
type countDifference struct {
	kind      changeKind
	got, want int
}

func (d countDifference) String() string {
	return fmt.Sprintf("%s: got %d, want %d", d.kind, d.got, d.want)
}

// timestampAdvice returns a further line for a count that may depend on the clock, or "". The journal omits an update that
// changes no value. Advice to exempt a table would hide the bug of a write outside the handler's transaction.
func (d countDifference) timestampAdvice() string {
	if d.kind.table == "" || d.kind.outsideClaimTx {
		return ""
	}
	return fmt.Sprintf("\nif an update sets only a timestamp such as updated_at, as Association's Append does, "+
		"it changes no row within the same millisecond or second: pass WithExempt(%q)", d.kind.table)
}

// compareWithBaseline returns the first difference, in alphabetical order.
func (c *crashTest) compareWithBaseline(changes changeSet) (difference countDifference, differs bool) {
	got := changes.counts()
	want := c.baseline.counts()
	kinds := slices.Collect(maps.Keys(slices.Concat(changes, c.baseline).counts()))
	slices.SortFunc(kinds, func(a, b changeKind) int { return cmp.Compare(a.String(), b.String()) })
	for _, kind := range kinds {
		if got[kind] != want[kind] {
			return countDifference{kind: kind, got: got[kind], want: want[kind]}, true
		}
	}
	return countDifference{}, false
}

// crashAdvice explains the likely causes of a difference after a crash.
func (c *crashTest) crashAdvice(event int, difference countDifference) string {
	switch {
	case !difference.kind.outsideClaimTx:
		return c.seedAdvice(event) + "\notherwise, keep the handler's state in the database, not in memory; " + inboxAdvice
	case difference.got > difference.want:
		return "the write was not rolled back: make it inside the handler, using tx or GORM with the handler's context"
	default:
		return "a write after the commit is lost in a crash, because the retry is a replay: " +
			"move it into the handler, or pass its table to WithExempt\n" + c.seedAdvice(event)
	}
}

// seedAdvice is for an event that may have lacked its data, which only the application can know.
func (c *crashTest) seedAdvice(event int) string {
	return fmt.Sprintf("if event %d lacks its data, such as an order or stock, seed data for at least %d events", event, c.neededEvents)
}
