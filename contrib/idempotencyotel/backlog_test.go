package idempotencyotel_test

import (
	"maps"
	"testing"
	"time"

	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/backlogtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

var (
	failureGauges = []string{"idempotency.unresolved.failures", "idempotency.oldest.failure"}
	inboxGauges   = []string{
		"idempotency.pending.messages", "idempotency.retrying.messages", "idempotency.oldest.pending", "idempotency.inbox.lag",
		"idempotency.dead_letters", "idempotency.oldest.dead_letter",
	}
)

type gauges map[string]metricdata.Metrics

func gaugesOf(t *testing.T, db *gorm.DB) gauges {
	t.Helper()
	tel := newTelemetry(t)
	tel.observeTable(db)
	return tel.awaitGauge("idempotency.findings", "check=none")
}

// want checks all series of the named gauges. It compares ages in hours.
func (g gauges) want(t *testing.T, want points, names ...string) {
	t.Helper()
	for _, name := range names {
		got := pointsOf(g[name])
		if g[name].Unit == "s" {
			for labels, seconds := range got {
				got[labels] = (seconds + 1800) / 3600
			}
		}
		if !maps.Equal(got, want) {
			t.Errorf("%s: got %v, want %v", name, got, want)
		}
	}
}

func TestBacklogGauges(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.New(t)
		d.AddFailures("github", 1, 8*time.Hour)
		d.AddDeadLetters("github", 3, 4*time.Hour)
		d.AddRetrying("github", 2, 9*time.Hour)
		d.AddDue("github", 5, 6*time.Hour)

		got := gaugesOf(t, connect(t, d.DSN, idempotency.Config{Sources: map[string]idempotency.SourceConfig{"listed": {}}}))
		got.want(t, points{"": 1}, "idempotency.failures.readable", "idempotency.inbox.readable")
		got.want(t, points{"check=none": 0, "check=dead-letters": 1, "check=failing-messages": 1, "check=stalled-inbox": 1}, "idempotency.findings")
		for name, want := range map[string]int64{
			"idempotency.unresolved.failures": 1,
			"idempotency.oldest.failure":      8,
			"idempotency.dead_letters":        3,
			"idempotency.oldest.dead_letter":  4,
			"idempotency.retrying.messages":   2,
			"idempotency.pending.messages":    7,
			"idempotency.oldest.pending":      9,
			"idempotency.inbox.lag":           6,
		} {
			got.want(t, points{"source=github": want, "source=listed": 0, "source=_OTHER": 0}, name)
		}
	})
}

func TestBacklogGaugesWithoutAnInboxTable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		got := gaugesOf(t, backlogtest.WithoutInbox(t).DB)
		got.want(t, points{"source=_OTHER": 0}, failureGauges...)
		got.want(t, nil, inboxGauges...)
		got.want(t, nil, "idempotency.inbox.readable")
	})
}

func TestUnknownBacklogIsNotZero(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.New(t)
		d.AddFailures("github", 1, time.Hour)
		d.AddDeadLetters("github", 1, time.Hour)

		got := gaugesOf(t, testsql.Open(t, d.DSNOfReader("idempotency_keys", "idempotency_keys_failures")))
		got.want(t, points{"": 0}, "idempotency.inbox.readable")
		got.want(t, nil, inboxGauges...)
		got.want(t, points{"source=github": 1, "source=_OTHER": 0}, failureGauges...)

		got = gaugesOf(t, testsql.Open(t, d.DSNOfReader("idempotency_keys", "idempotency_keys_inbox")))
		got.want(t, points{"": 0}, "idempotency.failures.readable")
		got.want(t, nil, failureGauges...)
		got.want(t, points{"source=github": 1, "source=_OTHER": 0}, "idempotency.dead_letters")
	}, testdb.Server)
}
