package idempotencyotel

import (
	"fmt"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
)

func TestRecoveredSourceIsReportedAsZero(t *testing.T) {
	t.Parallel()
	gauges := &backlogGauges{sources: newSourceLabels(nil)}
	gauges.byLabel([]doctor.SourceBacklog{{Source: "github", Dead: 30, OldestDead: time.Hour}})
	if got, found := gauges.byLabel(nil)["github"]; !found || got != (doctor.SourceBacklog{}) {
		t.Errorf("got %+v, %t; want zeros", got, found)
	}
}

func TestBacklogOfFurtherSourcesIsCombined(t *testing.T) {
	t.Parallel()
	gauges := &backlogGauges{sources: newSourceLabels(map[string]idempotency.SourceConfig{"listed": {}})}
	one := func(source string, age time.Duration) doctor.SourceBacklog {
		return doctor.SourceBacklog{
			Source: source, Failures: 1, Pending: 1, Retrying: 1, Dead: 1, OldestFailure: age, OldestPending: age, OldestDead: age, Overdue: age,
		}
	}
	sources := []doctor.SourceBacklog{one("invalid \xff", time.Second), one(other, time.Hour)}
	for i := range maxUnlistedSources + 5 {
		sources = append(sources, one(fmt.Sprint("tenant-", i), time.Minute))
	}
	got := gauges.byLabel(append(sources, one("listed", time.Minute)))

	if want := maxUnlistedSources + 2; len(got) != want || got["listed"].Dead != 1 {
		t.Errorf("got %d labels and %+v for the listed source, want %d and its own figures", len(got), got["listed"], want)
	}
	want := doctor.SourceBacklog{
		Failures: 7, Pending: 7, Retrying: 7, Dead: 7, OldestFailure: time.Hour, OldestPending: time.Hour, OldestDead: time.Hour, Overdue: time.Hour,
	}
	if got[other] != want {
		t.Errorf("got %+v for %s, want %+v", got[other], other, want)
	}
}
