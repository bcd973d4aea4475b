package differential

import (
	"flag"
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/parallel"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

const defaultProgramCount = 400

var (
	firstSeed    = flag.Uint64("seed", 0, "the seed of the first program")
	programCount = flag.Uint64("programs", defaultProgramCount, "the number of programs for each database")
)

func TestMain(m *testing.M) { parallel.Main(m) }

func TestRandomProgramsBehaveAsInPlainGORM(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		tb := newTables(t)
		total := newTally()
		for i := range *programCount {
			seed := *firstSeed + i
			c := compare(tb, generate(seed, tb.database))
			if c.fails() {
				smallest := shrink(c.program, func(p program) bool { return compare(tb, p).fails() })
				t.Fatalf("to repeat this, add -seed %d -programs 1\n%s", seed, compare(tb, smallest))
			}
			total.add(c)
		}
		total.log(t)
		if *programCount >= defaultProgramCount {
			total.assertCoverage(t)
		}
	})
}

// comparison is a program and its outcome on both sides.
type comparison struct {
	database testdb.Database
	// program has only the steps that the reference has run.
	program program

	onReference outcome
	report      referenceReport
	inHandler   outcome
}

func compare(tb *tables, p program) comparison {
	onReference, report := runOnReference(tb, p)
	p.body = p.body.only(func(s step) bool { return slices.Contains(report.ran, s.id) })
	return comparison{
		database:    tb.database,
		program:     p,
		onReference: onReference,
		report:      report,
		inHandler:   runInHandler(tb, p),
	}
}

func (c comparison) agrees() bool { return slices.Equal(c.inHandler.facts(), c.onReference.facts()) }

// acceptingRule returns the name of the first rule that accepts a difference.
func (c comparison) acceptingRule() (name string, isAccepted bool) {
	for _, rule := range outcomeRules {
		if rule.accepts(c) {
			return rule.name, true
		}
	}
	return "", false
}

func (c comparison) fails() bool {
	if c.agrees() {
		return false
	}
	_, isAccepted := c.acceptingRule()
	return !isAccepted
}

// String returns the program, and the first fact that differs.
func (c comparison) String() string {
	got := c.inHandler.facts()
	want := c.onReference.facts()
	last := min(len(got), len(want)) - 1
	i := 0
	for i < last && got[i] == want[i] {
		i++
	}
	return fmt.Sprintf("%s\nin a handler: %s\nplain GORM:   %s\nthe delivery returned: %v", c.program, got[i], want[i], c.inHandler.deliveryErr)
}

// tally shows whether the rules have left enough to compare.
type tally struct {
	programs int
	// committed counts the programs that agree, and whose delivery has succeeded.
	committed int
	steps     int
	// operations has those that have run in a program that agrees.
	operations map[*operation]bool

	omittedSteps     map[string]int
	acceptedPrograms map[string]int
}

func newTally() *tally {
	return &tally{operations: map[*operation]bool{}, omittedSteps: map[string]int{}, acceptedPrograms: map[string]int{}}
}

func (ta *tally) add(c comparison) {
	ta.programs++
	ta.steps += len(c.report.ran)
	for _, rule := range c.report.omittedBy {
		ta.omittedSteps[rule]++
	}
	if !c.agrees() {
		rule, _ := c.acceptingRule()
		ta.acceptedPrograms[rule]++
		return
	}
	if c.inHandler.deliveryErr == nil {
		ta.committed++
	}
	for _, op := range allOperations {
		if c.program.body.contains(func(s step) bool { return s.operation == op }) {
			ta.operations[op] = true
		}
	}
}

func (ta *tally) log(t *testing.T) {
	t.Logf("%d programs ran %d steps, and %d of them committed", ta.programs, ta.steps, ta.committed)
	for _, rule := range slices.Sorted(maps.Keys(ta.acceptedPrograms)) {
		t.Logf("%d programs differ because %s", ta.acceptedPrograms[rule], rule)
	}
	for _, rule := range slices.Sorted(maps.Keys(ta.omittedSteps)) {
		t.Logf("%d steps were omitted because %s", ta.omittedSteps[rule], rule)
	}
}

func (ta *tally) assertCoverage(t *testing.T) {
	if ta.committed < ta.programs/4 {
		t.Errorf("only %d of %d programs committed, so few writes were compared", ta.committed, ta.programs)
	}
	for _, op := range allOperations {
		if !ta.operations[op] {
			t.Errorf("no program has run %s", op.code)
		}
	}
}
