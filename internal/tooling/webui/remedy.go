package webui

import (
	"regexp"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/triage"
)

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
