package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
)

// eventRecord is what the database knows about an event. At least one of its pointers is not nil.
type eventRecord struct {
	key store.Key

	// row is nil unless the event's key is committed.
	row *idempotency.IdempotencyKey

	// holder is nil unless the event is in flight.
	holder *store.Holder

	// failure is nil unless the event has an unresolved failure.
	failure *failure
}

func (e eventRecord) isCommitted() bool { return e.row != nil }

// state describes the event as a predicate, such as "is in flight".
func (e eventRecord) state() string {
	switch {
	case e.row != nil:
		return "was claimed at " + formatTime(e.row.ClaimedAt.UTC())
	case e.holder != nil:
		return "is in flight: its key is held by " + e.holder.Description
	case e.failure.Reason == store.MismatchReason: // Only a stored key causes a mismatch.
		return "was processed with an earlier payload, and its key has been deleted. A different payload was rejected " + e.failure.String()
	}
	return "has not been processed: it failed " + e.failure.String()
}

// requireCommitted returns an error with the event's state, unless its key is committed.
func (e eventRecord) requireCommitted() error {
	if e.row != nil {
		return nil
	}
	return fmt.Errorf("%v %s", e.key, e.state())
}

// findExact returns the events whose stored ID is key.EventID. If key.Source is empty, it checks every source.
func (a *application) findExact(db *gorm.DB, key store.Key) ([]eventRecord, error) {
	if key.Source != "" {
		return a.readEvents(db, []store.Key{key})
	}
	keys, err := a.keysWithID(db.Statement.Context, key.EventID)
	if err != nil {
		return nil, err
	}
	return a.readEvents(db, keys)
}

// keysWithID returns a key for each source in which an event ID is committed, in flight or failed.
func (a *application) keysWithID(ctx context.Context, id string) ([]store.Key, error) {
	sources, err := a.admin.SourcesOf(ctx, id, slices.Collect(maps.Keys(a.config.Sources)))
	if err != nil {
		return nil, err
	}
	failures, err := a.admin.FindFailures(ctx, store.Key{EventID: id})
	if err != nil {
		return nil, err
	}
	var keys []store.Key
	for _, source := range sources {
		keys = append(keys, store.Key{Source: source, EventID: id})
	}
	return appendFailedKeys(keys, failures), nil
}

// appendFailedKeys appends the keys of the failures that keys does not contain yet.
func appendFailedKeys(keys []store.Key, failures []store.Failure) []store.Key {
	for _, f := range failures {
		if !slices.Contains(keys, f.Key) {
			keys = append(keys, f.Key)
		}
	}
	return keys
}

// readEvents returns the record of each key that is committed, in flight or failed.
func (a *application) readEvents(db *gorm.DB, keys []store.Key) ([]eventRecord, error) {
	var events []eventRecord
	for _, key := range keys {
		event, err := a.readEvent(db, key)
		if err != nil {
			return nil, err
		}
		if event.row != nil || event.holder != nil || event.failure != nil {
			events = append(events, event)
		}
	}
	return events, nil
}

func (a *application) readEvent(db *gorm.DB, key store.Key) (eventRecord, error) {
	ctx := db.Statement.Context
	event := eventRecord{key: key}
	row, err := idempotency.Lookup(ctx, db, key.Source, key.EventID)
	switch {
	case err == nil:
		event.row = row
	case errors.Is(err, idempotency.ErrKeyNotFound):
		event.holder, err = a.admin.Holder(ctx, key)
	case errors.Is(err, idempotency.ErrInvalidKey) && key != trimKey(key):
		return event, nil // A pasted line break is invalid. The search that follows ignores it.
	}
	if err != nil {
		return eventRecord{}, err
	}
	failures, err := a.admin.FindFailures(ctx, key)
	if err != nil {
		return eventRecord{}, err
	}
	if len(failures) > 0 {
		event.failure = describeFailure(failures[0])
	}
	return event, nil
}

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

// notFound prints the related events of a search without matches, and returns the error that explains the result.
func (a *application) notFound(command *cobra.Command, search idSearch) error {
	ctx := command.Context()
	sourceProblem, _ := a.unknownSourceProblem(ctx, search.wanted.Source) // It is only a hint, so the result stands without it.
	if len(search.related) > 0 {
		printNotes(command, "These stored events have a similar key:")
		a.printCommands(command, "show", search.related)
	}
	if sourceProblem != "" {
		return errors.New(sourceProblem)
	}

	explanation, err := a.searchGaps(ctx, search)
	if err != nil {
		return err
	}
	if len(explanation) == 0 && len(search.related) == 0 {
		explanation = append(explanation, "Either it has not been processed, or its key has been deleted.")
	}
	explanation = append(explanation, a.blindSpots(ctx, search.wanted.Source)...)
	if search.wanted.Source == "" {
		explanation = append(explanation, `To search for part of an ID, use "idempotency list".`)
	}
	summary := fmt.Sprintf("%s was not found in %s.", describeWanted(search.wanted), a.table)
	return errors.New(strings.Join(slices.Concat([]string{summary}, explanation), " "))
}

// describeWanted formats a key whose source may be empty.
func describeWanted(key store.Key) string {
	if key.Source == "" {
		return fmt.Sprintf("event %q", key.EventID)
	}
	return key.String()
}

// searchGaps returns a sentence for each reason why a search may have missed a stored event.
func (a *application) searchGaps(ctx context.Context, search idSearch) ([]string, error) {
	var gaps []string
	if search.truncated {
		gaps = append(gaps, "The search was incomplete, because too many stored IDs contain this ID.")
	}
	if !search.searchedBackTo.IsZero() {
		const format = "The search was incomplete: a key claimed before %s may contain this ID. " +
			`To search further back, use "idempotency list ID --source SOURCE --since 30d".`
		gaps = append(gaps, fmt.Sprintf(format, formatTime(search.searchedBackTo.UTC())))
	}
	limitNote, err := a.sourceLimitNote(ctx, search.wanted.Source)
	if limitNote != "" {
		gaps = append(gaps, limitNote)
	}
	return gaps, err
}

// blindSpots returns a sentence for each kind of event that no search of a source can find.
func (a *application) blindSpots(ctx context.Context, source string) []string {
	var sentences []string
	switch {
	case !a.admin.DetectsHolders():
		sentences = append(sentences, "It may also be in flight, which this database cannot report.")
	case source == "" || hasCompositeIDs(source):
		sentences = append(sentences, "An event that is in flight can be found only by its full stored ID.")
	}
	if isSourceOf(source, "shopify") {
		sentences = append(sentences, "Shopify events are normally stored under their X-Shopify-Webhook-Id, not their event ID.")
	}
	if problem := a.failuresTableProblem(ctx); problem != "" {
		sentences = append(sentences, "The event may also have failed, but "+problem+".")
	}
	return sentences
}

// maxNamedSources is how many known sources a message lists.
const maxNamedSources = 20

// unknownSourceProblem returns a message that lists the known sources, if source has neither keys nor failures. It
// returns "" for a known or empty source, and if there are no sources at all.
func (a *application) unknownSourceProblem(ctx context.Context, source string) (string, error) {
	if source == "" {
		return "", nil
	}
	known, err := a.knownSources(ctx)
	if err != nil || len(known) == 0 || slices.Contains(known, source) {
		return "", err
	}
	inUse, err := a.hasEvents(ctx, source) // The list of known sources may be incomplete.
	if err != nil || inUse {
		return "", err
	}

	problem := fmt.Sprintf("unknown source %q (it has no stored keys or recorded failures).", source)
	isSimilar := func(name string) bool { return strings.EqualFold(name, sanitize.Trim(source)) }
	if i := slices.IndexFunc(known, isSimilar); i >= 0 {
		problem += fmt.Sprintf(" Did you mean %q?", known[i])
	}
	names := sanitize.Line(strings.Join(known[:min(len(known), maxNamedSources)], ", "))
	if len(known) > maxNamedSources {
		names += " and more"
	}
	return problem + " Known sources: " + names + ".", nil
}

// knownSources returns the sources of the keys and of the latest failures, sorted.
func (a *application) knownSources(ctx context.Context) ([]string, error) {
	const maxFailures = 1000
	sources, err := a.admin.Sources(ctx)
	if err != nil {
		return nil, err
	}
	failures, err := a.accessibleFailures(ctx, store.Filter{Limit: maxFailures})
	if err != nil {
		return nil, err
	}
	for _, f := range failures {
		sources = append(sources, f.Key.Source)
	}
	slices.Sort(sources)
	return slices.Compact(sources), nil
}

// hasEvents reports whether a source has a key or an unresolved failure.
func (a *application) hasEvents(ctx context.Context, source string) (bool, error) {
	filter := store.Filter{Source: source, Limit: 1}
	page, keysErr := a.admin.ListKeys(ctx, filter)
	failures, failuresErr := a.accessibleFailures(ctx, filter)
	hasOlderKeys := !page.SearchedBackTo.IsZero() // ListKeys stops early only in a source that has many keys.
	return len(page.Keys) > 0 || hasOlderKeys || len(failures) > 0, errors.Join(keysErr, failuresErr)
}

// sourceLimitNote returns a warning if source is empty, and the table has more sources than a lookup by ID covers.
func (a *application) sourceLimitNote(ctx context.Context, source string) (string, error) {
	if source != "" {
		return "", nil
	}
	sources, err := a.admin.Sources(ctx)
	if err != nil || len(sources) < store.MaxSources {
		return "", err
	}
	const format = "Only the first %d sources, up to %q, were searched in full. Use --source to search another."
	return fmt.Sprintf(format, store.MaxSources, sources[len(sources)-1]), nil
}

// listFailed is Admin.ListFailures, with an error that names the failures table if only that table is missing.
func (a *application) listFailed(ctx context.Context, filter store.Filter) ([]store.Failure, error) {
	failures, err := a.admin.ListFailures(ctx, filter)
	if !errors.Is(err, store.ErrFailuresInaccessible) || !errors.Is(err, store.ErrSchema) {
		return failures, err
	}
	if _, err := a.admin.Sources(ctx); err != nil { // The query reads the key table too.
		return nil, err
	}
	missing := fmt.Errorf("failed deliveries are not recorded, because the failures table %s is missing or invalid: %s",
		a.table.Failures(), store.MigrateHint)
	return nil, store.Mark(store.Mark(missing, store.ErrFailuresInaccessible), store.ErrSchema)
}

// failuresTableProblem explains why the failures table cannot be read. It returns "" if it can.
func (a *application) failuresTableProblem(ctx context.Context) string {
	_, err := a.listFailed(ctx, store.Filter{Since: time.Now(), Limit: 1})
	switch {
	case err == nil:
		return ""
	case errors.Is(err, store.ErrSchema):
		return err.Error()
	}
	return fmt.Sprintf("the failures table %s cannot be read: %v", a.table.Failures(), err)
}

// accessibleFailures is Admin.ListFailures, but treats a missing or unreadable failures table as empty.
func (a *application) accessibleFailures(ctx context.Context, filter store.Filter) ([]store.Failure, error) {
	failures, err := a.admin.ListFailures(ctx, filter)
	if errors.Is(err, store.ErrFailuresInaccessible) {
		return nil, nil
	}
	return failures, err
}
