package idempotencyotel

import (
	"fmt"
	"slices"
	"strings"

	"go.opentelemetry.io/otel"

	"github.com/gorm-idempotency/idempotency/doctor"
)

// problemLog reports why an inspection that succeeded lacks some figures, as after a connection has stopped responding. It does
// not repeat a lasting problem, such as a missing privilege. It needs no lock, because inspections do not overlap.
type problemLog struct {
	last []string
}

func (l *problemLog) update(report *doctor.Report) {
	problems := problemsOf(report)
	if len(problems) > 0 && !slices.Equal(problems, l.last) {
		otel.Handle(fmt.Errorf("idempotencyotel: some gauges are not reported: %s", strings.Join(problems, "; ")))
	}
	l.last = problems
}

func problemsOf(report *doctor.Report) (problems []string) {
	if problem := report.Backlog.InboxTable.Problem; problem != "" {
		problems = append(problems, "the inbox table: "+problem)
	}
	if problem := report.Backlog.FailuresTable.Problem; problem != "" {
		problems = append(problems, "the failures table: "+problem)
	}
	for _, key := range report.OldestKeys {
		if key.Problem != "" { // The sources share a deadline, so the others may only repeat the problem.
			return append(problems, fmt.Sprintf("the oldest key of %q: %s", key.Source, key.Problem))
		}
	}
	return problems
}
