package store

import (
	"errors"
	"slices"
)

// SearchByID implements [Admin.ListKeys] for a filter with an EventID. byTime searches the newest keys for it as a
// substring. Where that stops, byPrefix continues in the primary key. It finds nothing if too many keys have the prefix.
func SearchByID(filter Filter, byTime func(Filter) (KeyPage, error), byPrefix func(Filter) ([]KeySummary, error)) (KeyPage, error) {
	page, err := byTime(filter)
	var timeout *SearchTimeoutError
	switch {
	case errors.As(err, &timeout):
		page.SearchedBackTo = timeout.At
	case err != nil, page.SearchedBackTo.IsZero(), len(page.Keys) == filter.Limit:
		return page, err
	default:
		filter.Before = Cursor{Time: page.SearchedBackTo}
		filter.Limit -= len(page.Keys)
	}
	older, err := byPrefix(filter)
	switch {
	case err != nil:
		return KeyPage{}, err
	case timeout != nil && len(older) == 0:
		return KeyPage{}, timeout
	}
	page.Keys = append(page.Keys, older...)
	return page, nil
}

// Searched returns the keys that are not older than SearchedBackTo. No match is missing between them, and a search that
// continues at that time finds the others again.
func (p KeyPage) Searched() []KeySummary {
	return slices.DeleteFunc(slices.Clone(p.Keys), func(key KeySummary) bool { return key.ClaimedAt.Before(p.SearchedBackTo) })
}
