package main

import (
	"context"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

const (
	// maxCandidates is how many keys, and how many failures, a search by component reads.
	maxCandidates = 500

	// maxSuggestions is how many events a search returns in each of its two lists.
	maxSuggestions = 10
)

// idSearch is the result of a search for an ID that no committed key has as its stored ID.
type idSearch struct {
	// wanted is the user's input, without surrounding white space and quotes. Its source may be empty.
	wanted store.Key

	// matches are the events that have the ID as their stored ID or their provider's ID.
	matches []eventRecord

	// related are the events that have the ID as another component, such as a hook ID, or that are in another source.
	// They are only ever suggested.
	related []eventRecord

	// truncated reports that too many stored IDs have the component to return them all.
	truncated bool

	// searchedBackTo is not zero if older keys were skipped.
	searchedBackTo time.Time
}

// searchID finds the events that the user may mean by a key for which findExact has found no committed row.
func (a *application) searchID(db *gorm.DB, typed store.Key) (idSearch, error) {
	search := idSearch{wanted: trimKey(typed)}
	search.wanted.EventID = unquoteID(search.wanted.EventID)
	var err error
	if search.wanted != typed {
		search.matches, err = a.findExact(db, search.wanted)
		if err != nil || len(search.matches) > 0 {
			return search, err
		}
	}

	candidates, err := a.findCandidates(db.Statement.Context, &search)
	if err != nil {
		return idSearch{}, err
	}
	var matches, related []store.Key
	for _, key := range candidates {
		if key.EventID == search.wanted.EventID || providerID(key) == search.wanted.EventID {
			matches = append(matches, key)
		} else {
			related = append(related, key)
		}
	}
	search.matches, err = a.readEvents(db, search.limit(matches))
	if err != nil || len(search.matches) > 0 {
		return search, err
	}

	if search.wanted.Source != "" {
		inOtherSources, err := a.keysWithID(db.Statement.Context, search.wanted.EventID)
		if err != nil {
			return idSearch{}, err
		}
		related = append(inOtherSources, related...)
	}
	search.related, err = a.readEvents(db, related[:min(len(related), maxSuggestions)])
	return search, err
}

// limit returns the first maxSuggestions keys, and records whether there were more.
func (s *idSearch) limit(keys []store.Key) []store.Key {
	if len(keys) <= maxSuggestions {
		return keys
	}
	s.truncated = true
	return keys[:maxSuggestions]
}

// findCandidates returns the committed and failed keys that have the wanted ID as a component. It records in search
// what it had to skip.
func (a *application) findCandidates(ctx context.Context, search *idSearch) ([]store.Key, error) {
	filter := store.Filter{Source: search.wanted.Source, Component: search.wanted.EventID, Limit: maxCandidates, OmitBodies: true}
	page, err := a.admin.ListKeys(ctx, filter)
	if err != nil {
		return nil, err
	}
	summaries := page.Keys
	search.truncated = len(summaries) == maxCandidates

	if !page.SearchedBackTo.IsZero() && !search.truncated {
		older, err := a.findOlderByPrefix(ctx, filter, page.SearchedBackTo)
		if err != nil {
			return nil, err
		}
		summaries = append(summaries, older...)
		// In any other source, the exact lookup or the prefix search has found every match.
		mayMatchOlderKey := filter.Source == "" || hasCompositeIDs(filter.Source) && !startsWithProviderID(filter.Source)
		if mayMatchOlderKey {
			search.searchedBackTo = page.SearchedBackTo
		}
	}

	failures, err := a.accessibleFailures(ctx, filter)
	if err != nil {
		return nil, err
	}
	search.truncated = search.truncated || len(failures) == maxCandidates

	var keys []store.Key
	for _, summary := range summaries {
		keys = append(keys, summary.Key)
	}
	return appendFailedKeys(keys, failures), nil
}

// findOlderByPrefix returns the keys claimed before a time whose first component is filter.Component. It uses the
// primary key, so it finds keys of any age.
func (a *application) findOlderByPrefix(ctx context.Context, filter store.Filter, before time.Time) ([]store.KeySummary, error) {
	filter.EventID = filter.Component + " "
	filter.Before = store.Cursor{Time: before}
	page, err := a.admin.ListKeys(ctx, filter)
	return page.Keys, err
}
