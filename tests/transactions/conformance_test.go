package transactions

import (
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/conformance"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// The module tests/compat runs the same cases with every other driver, mode, setting and plugin.
func TestConformance(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, cell := range map[string]conformance.Cell{
			"defaults":    {},
			"PrepareStmt": {Gorm: gorm.Config{PrepareStmt: true, SkipDefaultTransaction: true, TranslateError: true}},
			"joined":      {Handle: conformance.InTransaction},
		} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				database := testdb.Of(t)
				cell.DSN = database.DSN
				cell.Dialector = database.Dialector
				// At MySQL's REPEATABLE READ, the transactions around the cases would wait for each other's gap locks.
				locksGaps := database.Has(testdb.MySQL) && cell.Handle.Joined
				cell.Sequential = locksGaps || !database.Has(testdb.RowLocks)
				cell.Config.Isolation = testdb.Configure(t, cell.Config).Isolation
				conformance.Run(t, cell)
			})
		}
	})
}

// The module tests/stores runs the same scenarios with the other SQLite drivers, and in memory.
func TestScenarios(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		scenarios := map[string]func(*testing.T, *gorm.DB){
			"IDsAreComparedByTheirBytes":        conformance.IDsAreComparedByTheirBytes,
			"ExistingCodeJoinsTheHandler":       conformance.ExistingCodeJoinsTheHandler,
			"HandleOfAnEndedHandlerDoesNothing": conformance.HandleOfAnEndedHandlerDoesNothing,
			"EndOfTheContextEndsTheTransaction": conformance.EndOfTheContextEndsTheTransaction,
			"ReplayAndWithBefore":               conformance.ReplayAndWithBefore,
			"RequestsAreProcessedOnce":          conformance.RequestsAreProcessedOnce,
			"SweeperDeletesExpiredKeys":         conformance.SweeperDeletesExpiredKeys,
		}
		if !testdb.Of(t).Has(testdb.PostgreSQL) {
			scenarios["MisbehavingHandlerLeavesNothing"] = conformance.MisbehavingHandlerLeavesNothing
		}
		if testdb.IsContextOnly() { // These rely on the goroutine fallback.
			delete(scenarios, "ExistingCodeJoinsTheHandler")
			delete(scenarios, "MisbehavingHandlerLeavesNothing")
		}
		for name, scenario := range scenarios {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				scenario(t, fixture.OpenDB(t, fixture.DBOptions{}))
			})
		}
	})
}

// The module tests/stores repeats the test with the other SQLite drivers. routing_pools_test.go and isolation_test.go have the
// comparisons for several handles, and for concurrent handlers.
func TestHandlerBehavesAsInTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		database := testdb.Of(t)
		dsn := database.DSN(t)
		conformance.CompareWithTransaction(t, fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}), database.Dialector(dsn))
	})
}
