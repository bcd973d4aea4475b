package webui

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/triage"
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
