package doctor_test

import (
	"context"
	"log/slog"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/doctor"
)

// A periodic job in the application checks the table against the retention settings in its Config.
func ExampleInspect() {
	var gormDB *gorm.DB // The plugin must be registered.

	report, err := doctor.Inspect(context.Background(), gormDB)
	if err != nil {
		slog.Error("could not inspect the idempotency keys", "error", err)
		return
	}
	for _, finding := range report.Findings {
		slog.Warn(finding.Message, "check", finding.Check, "severity", finding.Severity, "remedy", finding.Remedy)
	}
}
