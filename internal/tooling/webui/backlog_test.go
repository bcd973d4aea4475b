package webui

import (
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/triage"
)

// The inbox can be readable and still too slow for the health check.
func TestUncountedMessagesAreNotShownAsZero(t *testing.T) {
	t.Parallel()
	p := &page{tables: &triage.Tables{}, Report: &doctor.Report{Backlog: doctor.Backlog{
		FailuresTable: doctor.TableStatus{State: doctor.TableReadable},
		InboxTable:    doctor.TableStatus{State: doctor.TableUnreadable},
		Sources:       []doctor.SourceBacklog{{Source: "shop", Failures: 1}},
	}}}
	p.useReportedBacklog(p.Report.Backlog)
	var html strings.Builder
	if err := pageTemplate.Execute(&html, p); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{`"Dead letters">unknown<`, `"Pending">unknown<`, "The dead letters could not be counted"} {
		if !strings.Contains(html.String(), want) {
			t.Errorf("got a page without %q:\n%s", want, &html)
		}
	}
}

func TestCappedCountsAreLowerBounds(t *testing.T) {
	t.Parallel()
	p := &page{tables: &triage.Tables{}, Report: &doctor.Report{}}
	p.setBacklog([]doctor.SourceBacklog{{Source: "large", Failures: 7, Dead: 100_000, Capped: true}, {Source: "small", Dead: 3}}, p.tables.Kinds())
	var html strings.Builder
	if err := pageTemplate.Execute(&html, p); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{">100,000+<", ">7<", ">3<"} {
		if !strings.Contains(html.String(), want) {
			t.Errorf("got a page without %q:\n%s", want, &html)
		}
	}
	for source, want := range map[string]bool{"": true, "large": true, "small": false} {
		if _, got := p.Backlog.count(deadView, source); got != want {
			t.Errorf("source %q: got %t for a lower bound, want %t", source, got, want)
		}
	}
}
