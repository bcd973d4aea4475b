package differential

import (
	"slices"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// shrink simplifies a program for as long as it still fails.
func shrink(p program, fails func(program) bool) program {
	for {
		candidates := simplerPrograms(p)
		index := slices.IndexFunc(candidates, fails)
		if index < 0 {
			return p
		}
		p = candidates[index]
	}
}

// simplerPrograms returns the programs that are simpler than p in one respect. A zero value is the simplest. They may break a
// rule, because the reference omits such steps.
func simplerPrograms(p program) []program {
	var programs []program
	for _, body := range simplerBlocks(p.body) {
		programs = append(programs, program{entry: p.entry, settings: p.settings, body: body})
	}
	if p.entry != viaDo {
		programs = append(programs, program{settings: p.settings, body: p.body})
	}
	if p.settings != (settings{}) {
		programs = append(programs, program{entry: p.entry, body: p.body})
	}
	return programs
}

func simplerBlocks(b block) []block {
	var simpler []block
	for i, s := range b.steps {
		for _, replacement := range replacementsOf(s) {
			simpler = append(simpler, block{steps: slices.Concat(b.steps[:i], replacement, b.steps[i+1:]), ending: b.ending})
		}
	}
	if b.ending != returnsNil {
		simpler = append(simpler, block{steps: b.steps})
	}
	return simpler
}

// replacementsOf returns the ways to remove, unwrap or simplify a step, the boldest first.
func replacementsOf(s step) [][]step {
	replacements := [][]step{nil}
	if len(s.body.steps) > 0 {
		replacements = append(replacements, s.body.steps)
	}
	for _, body := range simplerBlocks(s.body) {
		simpler := s
		simpler.body = body
		replacements = append(replacements, []step{simpler})
	}
	if s.handle != innermostTx {
		simpler := s
		simpler.handle = innermostTx
		replacements = append(replacements, []step{simpler})
	}
	if s.ignoresError {
		simpler := s
		simpler.ignoresError = false
		replacements = append(replacements, []step{simpler})
	}
	return replacements
}

func TestShrinkKeepsOnlyWhatAFailureNeeds(t *testing.T) {
	t.Parallel()
	fails := func(p program) bool {
		return p.body.contains(func(s step) bool {
			return s.operation == transaction && s.body.contains(func(inner step) bool { return inner.operation == createCrate })
		})
	}
	const want = `do(db, 3, func(tx *gorm.DB) error {
	// Step 0.
	if err := tx.Transaction(func(tx *gorm.DB) error {
		// Step 0.
		if err := tx.Create(&crate{ID: 0}).Error; err != nil {
			return err
		}
		return nil
	}); err != nil {
		return err
	}
	return nil
})`
	shrunk := 0
	for seed := range uint64(50) {
		p := generate(seed, testdb.Of(t))
		if !fails(p) {
			continue
		}
		shrunk++
		p = shrink(p, fails)
		p.body = withoutNumbers(p.body)
		if got := p.String(); got != want {
			t.Errorf("seed %d: got\n%s\nwant\n%s", seed, got, want)
		}
	}
	if shrunk == 0 {
		t.Error("no program failed")
	}
}

func withoutNumbers(b block) block {
	for i, s := range b.steps {
		s.id = 0
		s.key = 0
		s.body = withoutNumbers(s.body)
		b.steps[i] = s
	}
	return b
}
