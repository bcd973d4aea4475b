package webui

import (
	"context"
	"errors"
	"net/url"
	"slices"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// orderingKeyParameter filters a list or a confirmation. Without a view, it selects the page of the key's messages.
const orderingKeyParameter = "ordering_key"

// keyMessages is the first dead letters and pending messages of an ordering key.
type keyMessages struct {
	results

	OrderingKey string

	// Partial is set if the search stopped early.
	Partial bool

	// These link to the full lists, which have the actions. There is no link to a list that is known to be empty.
	DeadURL    string
	PendingURL string
}

// loadOrderingKey loads the page of the ordering key that the URL names.
func (p *page) loadOrderingKey(ctx context.Context, query url.Values) error {
	f, err := parseFilter(pendingView, query)
	if err != nil {
		return err
	}
	if err := p.checkInbox(); err != nil {
		return err
	}
	p.KeyPage, err = p.listKeyMessages(ctx, f.OrderingKey)
	if err != nil || len(p.KeyPage.Rows) > 0 {
		return err
	}
	return p.checkSource(ctx, query)
}

// searchOrderingKey adds the messages whose ordering key is the text of a search. A key may begin or end with a space, so
// it tries the text as given before the ID that was made of it.
func (p *page) searchOrderingKey(ctx context.Context, text string) error {
	if !p.HasInbox() || p.IsOlderPage {
		return nil
	}
	for _, key := range slices.Compact([]string{text, p.ID}) {
		if checkOrderingKey(key) != nil {
			continue
		}
		found, err := p.listKeyMessages(ctx, key)
		if err != nil {
			return err
		}
		if len(found.Rows) > 0 {
			p.KeyMatch = found
			return nil
		}
	}
	return nil
}

// listKeyMessages lists the dead letters first, because they hold back the pending messages.
func (p *page) listKeyMessages(ctx context.Context, key string) (*keyMessages, error) {
	deadFilter := keyFilter(deadView, p.Source, key)
	dead, err := p.triage.List(ctx, deadFilter.Selection, triage.Cursor{}, queryLimit)
	if err != nil {
		return nil, err
	}
	pendingFilter := keyFilter(pendingView, p.Source, key)
	pending, err := p.triage.ListPending(ctx, pendingFilter.Selection, queryLimit)
	if err != nil {
		return nil, err
	}
	triage.SortByPosition(dead.Events)

	rows := p.eventRows(slices.Concat(dead.Events, pending.Events))
	for i := range rows {
		rows[i].OrderingKey = "" // The heading has it.
	}
	found := &keyMessages{results: newResults(rows, pageSize), OrderingKey: key, Partial: dead.Partial || pending.Partial}
	found.isLowerBound = found.isLowerBound || found.Partial
	if len(dead.Events) > 0 || dead.Partial {
		found.DeadURL = deadFilter.URL()
	}
	if len(pending.Events) > 0 || pending.Partial {
		found.PendingURL = pendingFilter.URL()
	}
	return found, nil
}

func keyFilter(v *view, source, key string) filter {
	f := newFilter(v, store.Key{Source: source})
	f.OrderingKey = key
	return f
}

// checkOrderingKey rejects a key that no message can have. The rules are those of a source.
func checkOrderingKey(key string) error {
	err := idempotency.ValidateKey(key, "x")
	if invalid, ok := errors.AsType[*idempotency.InvalidKeyError](err); ok {
		return badRequest("The ordering key " + invalid.Reason + ". Enter the exact key, or follow its link in a list.")
	}
	return err
}

func orderingKeyURL(source, key string) string {
	return "?" + url.Values{"source": {source}, orderingKeyParameter: {key}}.Encode()
}
