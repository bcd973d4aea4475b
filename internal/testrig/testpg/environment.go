package testpg

import (
	"os"

	"github.com/gorm-idempotency/idempotency/internal/tempdb/pgserver"
)

// clearedVariable tells a test's child process that its variables are those that the test has set.
const clearedVariable = "IDEMPOTENCY_TEST_ENVIRONMENT_CLEARED"

// init removes the caller's connection settings from the environment. The drivers, psql and the CLI use them for whatever
// a DSN omits, so they would change the results of tests, or direct one to the caller's own database.
//
//nolint:gochecknoinits // Parallel tests cannot change the environment, and a TestMain in each package could be forgotten.
func init() {
	if os.Getenv(clearedVariable) != "" {
		return
	}
	pgserver.UnsetClientVariables()
	_ = os.Unsetenv("DATABASE_URL") // These fail only for an invalid name.
	_ = os.Unsetenv("IDEMPOTENCY_TABLE")
	_ = os.Setenv(clearedVariable, "on")
}
