package webui

import (
	"context"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// The inbox can be readable and still too slow for the health check.
func TestUncountedMessagesAreNotShownAsZero(t *testing.T) {
	t.Parallel()
	p := &page{tables: &triage.Tables{}, Report: &triage.Report{HealthReport: &store.HealthReport{}}}
	p.Backlog = &backlog{Backlog: triage.Backlog{Tables: triage.Tables{Inbox: context.DeadlineExceeded}, Sources: []triage.SourceBacklog{{Source: "shop", Failures: 1}}}}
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
	p := &page{tables: &triage.Tables{}, Report: &triage.Report{HealthReport: &store.HealthReport{}}}
	p.Backlog = &backlog{Backlog: triage.Backlog{Sources: []triage.SourceBacklog{{Source: "large", Failures: 7, Dead: 100_000, Capped: true}, {Source: "small", Dead: 3}}}}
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
