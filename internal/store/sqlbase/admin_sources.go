package sqlbase

import (
	"context"
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Sources implements store.Admin.
func (a Admin) Sources(ctx context.Context) ([]string, error) {
	return ReadBounded(ctx, a, Reader.ListSources)
}

// ListSources returns the first store.MaxSources sources that have keys, sorted.
func (r Reader) ListSources() ([]string, error) {
	query := Query{Operation: "list the sources", SQL: r.Syntax.SourcesQuery(r.Keys.Name), Args: []any{store.MaxSources}}
	return collectRows(r, query, scanString)
}

// FindSources returns the sorted sources that have an event ID. It checks the result of ListSources and the sources in
// known.
func (r Reader) FindSources(eventID string, known []string) ([]string, error) {
	stored, err := r.ListSources()
	if err != nil {
		return nil, err
	}
	return r.FindSourcesAmong(eventID, slices.Concat(stored, known))
}

// FindSourcesAmong returns the candidate sources that have an event ID, sorted.
func (r Reader) FindSourcesAmong(eventID string, candidates []string) ([]string, error) {
	if len(candidates) == 0 {
		return nil, nil
	}
	where := isAmong("source", candidates).and(holds("event_id =", eventID))
	query := Query{
		Operation: "find the sources of an event",
		SQL:       "SELECT source FROM " + r.Keys.Name + ForcePrimaryKey + " WHERE " + where.SQL + " ORDER BY source",
		Args:      where.args,
	}
	return collectRows(r, query, scanString)
}
