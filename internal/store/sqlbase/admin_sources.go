package sqlbase

import (
	"context"
	"slices"
)

// maxSources is how many sources are listed, and therefore in how many an event ID is looked up.
const maxSources = 1000

// Sources implements store.Admin.
func (a Admin) Sources(ctx context.Context) ([]string, error) {
	return ReadBounded(ctx, a, Reader.ListSources)
}

// ListSources returns the first sources that have keys, in order.
func (r Reader) ListSources() ([]string, error) {
	query := Query{Operation: "list the sources", SQL: r.Syntax.SourcesQuery(r.Keys.Name), Args: []any{maxSources}}
	return collectRows(r, query, scanString)
}

// FindSources returns the sources, in order, in which the reader sees an event ID. It checks those of ListSources, and the
// known ones.
func (r Reader) FindSources(eventID string, known []string) ([]string, error) {
	stored, err := r.ListSources()
	if err != nil {
		return nil, err
	}
	return r.FindSourcesAmong(eventID, slices.Concat(stored, known))
}

// FindSourcesAmong returns those of the candidates, in order, in which the reader sees an event ID.
func (r Reader) FindSourcesAmong(eventID string, candidates []string) ([]string, error) {
	if len(candidates) == 0 {
		return nil, nil
	}
	where := isAmong("source", candidates).and(holds("event_id =", eventID))
	query := Query{
		Operation: "look for an event's sources",
		SQL:       "SELECT source FROM " + r.Keys.Name + ForcePrimaryKey + " WHERE " + where.SQL + " ORDER BY source",
		Args:      where.args,
	}
	return collectRows(r, query, scanString)
}
