package webui

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// partialSearch is an Admin that returns a fixed page of keys.
type partialSearch struct {
	store.Admin

	found store.KeyPage
}

func (s partialSearch) ListKeys(context.Context, store.Filter) (store.KeyPage, error) {
	return s.found, nil
}

func TestPartialSearchHasNoExactTotal(t *testing.T) {
	t.Parallel()
	keys := make([]store.KeySummary, 3)
	stoppedAt := time.Date(2026, time.January, 2, 3, 4, 5, 0, time.UTC)
	for note, p := range map[string]*page{
		"The search stopped at": {triage: triage.Triage{Admin: partialSearch{found: store.KeyPage{Keys: keys, SearchedBackTo: stoppedAt}}}},
		"too many sources":      {triage: triage.Triage{Admin: partialSearch{found: store.KeyPage{Keys: keys}}}, sourcesTruncated: true},
	} {
		if err := p.listKeys(t.Context(), store.Filter{EventID: "evt"}); err != nil {
			t.Fatal(err)
		}
		var html strings.Builder
		if err := pageTemplate.Execute(&html, p); err != nil {
			t.Fatal(err)
		}
		for _, want := range []string{"3&#43; total", note} {
			if !strings.Contains(html.String(), want) {
				t.Errorf("got a page without %q:\n%s", want, &html)
			}
		}
	}
}
