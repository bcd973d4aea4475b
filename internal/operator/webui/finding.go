package webui

import (
	"cmp"
	"regexp"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// summaries has one sentence for each check. The overview shows it, and folds away the finding's own message.
var summaries = map[string]string{
	"api-access":         "Clients of the database's HTTP API may read responses and delete keys.",
	"dead-letters":       "Dead letters are not processed until you retry them.",
	"deleted-early":      "Keys were deleted before they expired, so duplicates are reprocessed.",
	"failing-messages":   "A message that was received over an hour ago is still failing.",
	"failures-index":     "An index of the failures table is missing or invalid.",
	"failures-table":     "The failures table cannot be read, so failed events go unnoticed.",
	"inbox-distribution": "The tables are not distributed alike, so a crash can lose a message.",
	"inbox-index":        "An index of the inbox table is missing or invalid.",
	"inbox-schema":       "The inbox table has the wrong definition.",
	"inbox-table":        "The inbox table cannot be read, so dead letters go unnoticed.",
	"incomplete-claims":  "Some keys were never completed, so their events stay in flight.",
	"long-holder":        "A transaction has held keys for more than a minute.",
	"missing-index":      "An index of the key table is missing or invalid.",
	"multi-primary":      "Calls inside an existing transaction are rejected in multi-primary mode.",
	"no-transactions":    "Some tables cannot roll back a handler's writes.",
	"not-durable":        "A crash of the server can lose acknowledged events.",
	"old-failures":       "An event that first failed over a day ago is still unresolved.",
	"outside-group":      "The server accepts writes outside its replication group.",
	"overdue-keys":       "Expired keys are not being deleted.",
	"privileges":         "The database role may not execute a built-in function.",
	"replica":            "The server is read-only or a replica.",
	"schema":             "The key table is missing or has the wrong definition.",
	"stalled-inbox":      "Messages are due, but no worker has started them.",
	"uncounted-messages": "More messages may be failing than could be counted.",
	"undistributed":      "The key table is not distributed, so a crash can cause reprocessing.",
}

// findingViews has the list that shows the events of a check.
var findingViews = map[string]*view{
	"dead-letters":       deadView,
	"failing-messages":   pendingView,
	"old-failures":       failuresView,
	"stalled-inbox":      pendingView,
	"uncounted-messages": pendingView,
}

// finding is a finding as the overview shows it.
type finding struct {
	store.Finding

	Summary string
	Advice  remedy

	// View is nil unless the finding is about unprocessed events.
	View *view
}

// ManualURL returns the section of the manual that explains the finding.
func (f finding) ManualURL() string {
	return triage.FindingsGuide + "#" + f.Check
}

// CriticalFindings and Warnings return the findings that precede and follow the counts of unprocessed events.
func (p *page) CriticalFindings() []finding { return p.findings(store.Critical) }
func (p *page) Warnings() []finding         { return p.findings(store.Warning) }

func (p *page) findings(severity store.Severity) []finding {
	var findings []finding
	for _, f := range p.Report.Findings {
		if f.Severity == severity {
			findings = append(findings, finding{
				Finding: f,
				Summary: cmp.Or(summaries[f.Check], f.Message),
				Advice:  newRemedy(f.Remedy),
				View:    findingViews[f.Check],
			})
		}
	}
	return findings
}

// remedy is the advice of a finding. URL follows Text, and may be empty.
type remedy struct {
	Text string
	URL  string
}

// finalRunbookURL matches no other URL, because a finding can quote a name that a user has chosen.
var finalRunbookURL = regexp.MustCompile(regexp.QuoteMeta(triage.Runbook) + `(#[a-z0-9-]+)?$`)

func newRemedy(advice string) remedy {
	link := finalRunbookURL.FindString(advice)
	return remedy{Text: strings.TrimSuffix(advice, link), URL: link}
}
