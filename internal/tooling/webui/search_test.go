package webui

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// partialSearch is an Admin whose search stops before the oldest key.
type partialSearch struct {
	store.Admin

	found store.KeyPage
}

func (s partialSearch) ListKeys(context.Context, store.Filter) (store.KeyPage, error) {
	return s.found, nil
}

func TestPartialSearchHasNoExactTotal(t *testing.T) {
	t.Parallel()
	stoppedAt := time.Date(2026, time.January, 2, 3, 4, 5, 0, time.UTC)
	p := &page{admin: partialSearch{found: store.KeyPage{Keys: make([]store.KeySummary, 3), SearchedBackTo: stoppedAt}}}
	if err := p.search(t.Context(), store.Cursor{}); err != nil {
		t.Fatal(err)
	}
	var html strings.Builder
	if err := pageTemplate.Execute(&html, p); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"3&#43; total", "The search stopped at", "2026-01-02 03:04:05 UTC", "Search older events"} {
		if !strings.Contains(html.String(), want) {
			t.Errorf("got a page without %q:\n%s", want, &html)
		}
	}
}
