package operations

import (
	"log"
	"regexp"
	"strings"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// The query of a schema check contains the message for each problem that it could find.
func TestHealthyDatabaseLogsNoTextOfAProblem(t *testing.T) {
	t.Parallel()
	problem := regexp.MustCompile(`too old|must |: want |corrupt|disables|missing`)
	testdb.Each(t, func(t *testing.T) {
		var logged strings.Builder
		everything := logger.New(log.New(&logged, "", 0), logger.Config{LogLevel: logger.Info})
		db := fixture.OpenDB(t, fixture.DBOptions{}).Session(&gorm.Session{Logger: everything})

		_, err := idempotency.Do(db, "shop", "first", nil, func(*gorm.DB) error { return nil })
		fixture.RequireNoError(t, err)
		fixture.RequireNoError(t, idempotency.CheckSchema(t.Context(), db))

		if !strings.Contains(logged.String(), "INSERT") {
			t.Errorf("the log lacks the claim:\n%s", &logged)
		}
		if found := problem.FindString(logged.String()); found != "" {
			t.Errorf("the log has %q:\n%s", found, &logged)
		}
	})
}
