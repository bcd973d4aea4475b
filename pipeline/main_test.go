package pipeline_test

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

func TestMain(m *testing.M) {
	pipeline.NewDatabase = gormtest.DSN
	m.Run()
}
