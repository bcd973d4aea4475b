package idempotencyotel_test

import (
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/backlogtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestOldestKeyGauges(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.WithoutInbox(t)
		d.AddKeys("stripe", time.Hour, 24*time.Hour)
		d.AddKeys("unknown horizon", 48*time.Hour)
		config := idempotency.Config{Sources: map[string]idempotency.SourceConfig{
			"stripe":          {RetryHorizon: 72 * time.Hour},
			"unused":          {RetryHorizon: 4 * time.Hour},
			"unknown horizon": {},
		}}
		horizons := points{"source=stripe": 72, "source=unused": 4}

		got := gaugesOf(t, connect(t, d.DSN, config))
		got.want(t, points{"source=stripe": 24, "source=unused": 0}, "idempotency.oldest.key")
		got.want(t, horizons, "idempotency.retry.horizon")
		got.want(t, points{"check=none": 0}, "idempotency.findings")

		config.Table = "missing"
		got = gaugesOf(t, connect(t, d.DSN, config))
		got.want(t, nil, "idempotency.oldest.key")
		got.want(t, horizons, "idempotency.retry.horizon")
	})
}
