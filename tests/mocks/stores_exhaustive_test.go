//go:build exhaustive

package mocks

import (
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/gormtest"
)

func (s step) then(next step) step {
	return step{
		expect: func(m *mockTest, won gormtest.ExpectedHandler) {
			s.expect(m, won)
			next.expect(m, won)
		},
		run: func(m *mockTest, tx *gorm.DB) {
			s.run(m, tx)
			next.run(m, tx)
		},
	}
}

// The savepoints of a step depend on the one before it.
func TestPairsOfStepsNeedOnlyTheirOwnSQL(t *testing.T) {
	t.Parallel()
	for entryName, enter := range entryPoints {
		for firstName, first := range steps {
			for secondName, second := range steps {
				isLimitation := firstName == "nested rollback" && strings.HasPrefix(secondName, "inner") // See gormtest.Expect.
				if isLimitation {
					continue
				}
				passes(t, entryName+"/"+firstName+"/"+secondName, func(m *mockTest) { enter(m, first.then(second)) })
			}
		}
	}
}
