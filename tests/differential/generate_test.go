package differential

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// shape is a family of programs. A program has only a few operations, which makes their combinations more likely.
type shape struct {
	// operations are those to draw from. One that is listed twice is twice as likely.
	operations []*operation
	// maxSteps is the greatest length of a block at each depth. The deepest blocks have no further blocks.
	maxSteps []int
	// firstOperation, if it is not nil, begins the program.
	firstOperation *operation
}

type generator struct {
	random *rand.Rand
	shape  shape
	lastID int
}

// generate returns the program of a seed. It also depends on the database, because the rules do.
func generate(seed uint64, database testdb.Database) program {
	g := &generator{random: rand.New(rand.NewPCG(seed, 0)), lastID: 10}
	g.shape = pick(g, g.mixedShape, g.mixedShape, g.savepointShape, g.recoveryShape)()
	p := program{
		entry: pick(g, viaDo, viaDo, viaDoBatch, viaCallersTransaction),
		settings: settings{
			PrepareStmt:              g.oneIn(3),
			SkipDefaultTransaction:   g.oneIn(3),
			DisableNestedTransaction: g.oneIn(6),
		},
	}
	p.body.steps = g.steps(p.start(database), 0)
	if g.oneIn(4) { // Most programs should commit, so that their writes are compared.
		p.body.ending = g.ending()
	}
	return p
}

// mixedShape can have every operation except savepoint statements.
func (g *generator) mixedShape() shape {
	operations := []*operation{transaction, transaction, createCrate, pick(g, blocks...), pick(g, blocks...), pick(g, libraryCalls...)}
	for range 4 {
		operations = append(operations, pick(g, statements...))
	}
	return shape{operations: operations, maxSteps: []int{5, 4, 3, 3}}
}

// savepointShape has long blocks, because savepoints affect each other only in long sequences.
func (g *generator) savepointShape() shape {
	return shape{
		operations: []*operation{
			savepoint, savepoint, savepoint, rollbackTo, rollbackTo, release,
			transaction, createCrate, pick(g, statements...), pick(g, statements...), pick(g, slices.Concat(blocks, libraryCalls)...),
		},
		maxSteps: []int{10, 5, 3, 3},
	}
}

// recoveryShape begins with a nested transaction. The first use of another handle, or the first streamed read, changes how the
// library sends statements. Here that is likely to happen between a savepoint and its rollback.
func (g *generator) recoveryShape() shape {
	return shape{
		operations:     []*operation{transaction, transaction, firstCrate, pick(g, readOneRow, openRows, rawTx), pick(g, statements...)},
		maxSteps:       []int{2, 5, 2, 2},
		firstOperation: transaction,
	}
}

func (g *generator) steps(at place, depth int) []step {
	length := 1 + g.random.IntN(g.shape.maxSteps[depth])
	isDeepest := depth == len(g.shape.maxSteps)-1
	var steps []step
	for len(steps) < length {
		s := g.step()
		if depth == 0 && len(steps) == 0 && g.shape.firstOperation != nil {
			s.operation = g.shape.firstOperation
			s.handle = innermostTx
		}
		_, isExcluded := excludingRule(at, s)
		if isExcluded || (s.operation.hasBody && isDeepest) {
			continue
		}
		if s.operation.hasBody {
			s.body = g.block(at.inside(s), depth+1)
		}
		steps = append(steps, s)
		at = at.after(s)
	}
	return steps
}

// step returns a step without a body.
func (g *generator) step() step {
	id := g.newID()
	return step{
		operation:    pick(g, g.shape.operations...),
		handle:       g.handle(),
		id:           id,
		key:          pick(g, 1, 2, 3, id, id, id),
		ignoresError: !g.oneIn(4),
	}
}

func (g *generator) block(at place, depth int) block {
	b := block{steps: g.steps(at, depth), ending: g.ending()}
	if g.oneIn(3) {
		returnUniqueViolation := step{operation: createCrate, handle: innermostTx, id: g.newID(), key: 1}
		b.steps = append(b.steps, returnUniqueViolation)
	}
	return b
}

func (g *generator) handle() handle {
	if g.oneIn(2) {
		return innermostTx
	}
	return pick(g, handlerTx, outermostTx, store, store, storeWithContext)
}

func (g *generator) ending() ending {
	if g.oneIn(2) {
		return returnsNil
	}
	return pick(g, returnsError, returnsSkip, panics)
}

func (g *generator) newID() int {
	g.lastID++
	return g.lastID
}

func (g *generator) oneIn(n int) bool { return g.random.IntN(n) == 0 }

func pick[T any](g *generator, choices ...T) T { return choices[g.random.IntN(len(choices))] }

func TestSeedDeterminesTheProgram(t *testing.T) {
	t.Parallel()
	first := generate(1, testdb.Of(t)).String()
	if again := generate(1, testdb.Of(t)).String(); again != first {
		t.Errorf("got two programs for one seed:\n%s\n%s", first, again)
	}
	if other := generate(2, testdb.Of(t)).String(); other == first {
		t.Errorf("got one program for two seeds:\n%s", first)
	}
}
