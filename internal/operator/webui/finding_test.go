package webui

import (
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

func TestOnlyTheRunbookBecomesALink(t *testing.T) {
	t.Parallel()
	for _, want := range []remedy{
		{Text: "See ", URL: triage.Runbook + "#dead-letters"},
		{Text: "See https://example.com/"},
		{Text: "See " + triage.Runbook + "/../other"},
		{Text: `Check the source "` + triage.Runbook + `".`},
	} {
		if got := newRemedy(want.Text + want.URL); got != want {
			t.Errorf("got %+v, want %+v", got, want)
		}
	}
}

// The heading is the target of the finding's link.
func TestEachDocumentedFindingHasASummary(t *testing.T) {
	t.Parallel()
	manual, err := os.ReadFile("../../../docs/operations.md")
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(manual), "\n## Findings\n")
	var documented []string
	for _, heading := range regexp.MustCompile(`(?m)^### (.+)$`).FindAllStringSubmatch(section, -1) {
		documented = append(documented, heading[1])
	}
	slices.Sort(documented)
	if got := slices.Sorted(maps.Keys(summaries)); !slices.Equal(got, documented) {
		t.Errorf("got summaries for %q, want %q", got, documented)
	}
}

func TestCriticalFindingsComeFirst(t *testing.T) {
	t.Parallel()
	health := &store.HealthReport{Findings: []store.Finding{
		{Check: "overdue-keys", Severity: store.Warning},
		{Check: store.CheckDeletedEarly, Severity: store.Critical},
	}}
	var html strings.Builder
	if err := pageTemplate.ExecuteTemplate(&html, "overview", &page{Report: &triage.Report{HealthReport: health}, Backlog: &backlog{}}); err != nil {
		t.Fatal(err)
	}
	if !regexp.MustCompile(`(?s)#deleted-early".*#overdue-keys"`).MatchString(html.String()) {
		t.Errorf("want the critical finding, and then the warning, in\n%s", &html)
	}
}
