package triage

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"iter"
	"slices"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// MaxScanned is how many events a listing or a summary reads, so that it is quick whatever the size of the tables.
const MaxScanned = 10_000

// rowsPerQuery keeps each statement short, and memory constant.
const rowsPerQuery = 1000

// Cursor is a position among failures and dead letters, which are sorted by these fields.
type Cursor struct {
	Time     time.Time
	Key      store.Key
	BodyHash [32]byte
}

// Cursor returns the position of a failure or a dead letter.
func (e Event) Cursor() Cursor { return Cursor{Time: e.FailedAt, Key: e.Key, BodyHash: e.BodyHash} }

// event returns an event at the cursor.
func (c Cursor) event() Event { return Event{FailedAt: c.Time, Key: c.Key, BodyHash: c.BodyHash} }

// IsSame reports whether two events describe the same message, or the same failure.
func (e Event) IsSame(other Event) bool { return e.messageID() == other.messageID() }

// IsZero reports whether the cursor selects the first page.
func (c Cursor) IsZero() bool { return c.Time.IsZero() }

func (c Cursor) isBefore(other Cursor) bool {
	return cmp.Or(
		c.Time.Compare(other.Time),
		strings.Compare(c.Key.Source, other.Key.Source),
		strings.Compare(c.Key.EventID, other.Key.EventID),
		bytes.Compare(c.BodyHash[:], other.BodyHash[:]),
	) < 0
}

// Page is a part of a listing.
type Page struct {
	Events []Event

	// Next is where the listing continues. It is zero at the end.
	Next Cursor

	// Partial reports that the search stopped after MaxScanned events, although more may match.
	Partial bool

	// MayOmitFailing reports that a partial result of ListPending may even lack messages that have failed. Either more than
	// MaxScanned have, or the search for them did not finish.
	MayOmitFailing bool
}

// List returns up to limit of the selected failures and dead letters, beginning with the newest failure before a cursor.
func (t Triage) List(ctx context.Context, selection Selection, before Cursor, limit int) (Page, error) {
	candidates, err := t.candidatesFor(ctx, selection, before)
	if err != nil {
		return Page{}, err
	}
	var page Page
	var last Cursor
	scanned := 0
	for event, err := range t.newestFirst(ctx, candidates, before) {
		if err != nil {
			return Page{}, err
		}
		matches := selection.matchesRest(event)
		isFull := len(page.Events) >= limit
		if isFull && matches || scanned-len(page.Events) == MaxScanned {
			page.Next = last
			page.Partial = !isFull
			break
		}
		if matches {
			page.Events = append(page.Events, event)
		}
		last = event.Cursor()
		scanned++
	}
	return page, nil
}

// UnprocessedSources returns the sources that have messages or unresolved failures, with repeats. It omits a table that
// cannot be read in time.
func (t Triage) UnprocessedSources(ctx context.Context) []string {
	var sources []string
	if t.inbox.Probe(ctx, t.pool) == nil {
		sources, _ = t.inbox.Sources(ctx, t.pool)
	}
	failures, _ := t.Admin.CountFailures(ctx, time.Now())
	for _, counted := range failures {
		sources = append(sources, counted.Source)
	}
	return sources
}

// HasEvents reports whether a source has a key, an unresolved failure or a message, in the tables that can be read.
func (t Triage) HasEvents(ctx context.Context, source string) (bool, error) {
	page, err := t.Admin.ListKeys(ctx, store.Filter{Source: source, Limit: 1})
	hasOlderKeys := !page.SearchedBackTo.IsZero() // ListKeys stops early only in a source that has many keys.
	if hasKeys := len(page.Keys) > 0 || hasOlderKeys; hasKeys || err != nil {
		return hasKeys, err
	}
	tables, err := t.Tables(ctx)
	if err != nil {
		return false, err
	}
	selection := Selection{Kinds: tables.Kinds(), Source: source}
	summary, err := t.summarize(ctx, selection, t.pending(ctx, selection), 1, nil)
	return summary.Total() > 0, err
}

// events is a sequence that ends after an error. Those of a Triage apply a selection, except for its matchesRest, so that
// a caller can limit the number of rows that it reads.
type events = iter.Seq2[Event, error]

func noEvents(func(Event, error) bool) {}

// lazily calls open whenever the sequence is read.
func lazily(open func() (events, error)) events {
	return func(yield func(Event, error) bool) {
		sequence, err := open()
		if err != nil {
			yield(Event{}, err)
			return
		}
		sequence(yield)
	}
}

// newestFirst returns failures and dead letters.
func (t Triage) newestFirst(ctx context.Context, selection Selection, before Cursor) events {
	letters := t.deadLetters(ctx, selection, store.NewestFirst, before)
	if selection.Kinds&Failures == 0 {
		return letters
	}
	return merge(t.failures(ctx, selection, before), letters)
}

// failures returns the newest first, whatever selection.Kinds is.
func (t Triage) failures(ctx context.Context, selection Selection, before Cursor) events {
	if selection.OrderingKey != "" {
		return noEvents
	}
	if until := (Cursor{Time: selection.Until}); !until.IsZero() && (before.IsZero() || until.isBefore(before)) {
		before = until
	}
	if selection.EventID != "" {
		return inPages(Event{}, func(Event) ([]Event, error) {
			found, err := t.FindFailures(ctx, store.Key{Source: selection.Source, EventID: selection.EventID})
			isExcluded := func(e Event) bool {
				return !isBetween(e.FailedAt, selection.Since, selection.Until) || !before.IsZero() && !e.Cursor().isBefore(before)
			}
			return slices.DeleteFunc(found, isExcluded), err
		})
	}
	return inPages(before.event(), func(last Event) ([]Event, error) {
		return failureEvents(t.Admin.ListFailures(ctx, store.Filter{
			Source:  selection.Source,
			EventID: selection.IDContains,
			Since:   selection.Since,
			Before:  store.Cursor{Time: last.FailedAt, Key: last.Key},
			Limit:   rowsPerQuery,
		}))
	})
}

func (t Triage) deadLetters(ctx context.Context, selection Selection, order store.Order, after Cursor) events {
	if selection.Kinds&DeadLetters == 0 {
		return noEvents
	}
	read := func(scope store.Scope) events {
		return inPages(after.event(), func(last Event) ([]Event, error) {
			return messageEvents(t.inbox.DeadLetters(ctx, t.pool, scope, order, last.position(), rowsPerQuery))
		})
	}
	if selection.isByOrderingKey() {
		return ofOrderingKey(selection, read)
	}
	return read(selection.scope())
}

// errInvalidTimes can only be caused by rows that other code has written.
var errInvalidTimes = errors.New("idempotency: cannot page through failed events whose times are invalid or in another format; correct those rows")

// inPages calls read with the last event so far, until it returns fewer than rowsPerQuery.
func inPages(start Event, read func(last Event) ([]Event, error)) events {
	return func(yield func(Event, error) bool) {
		for last := start; ; {
			page, err := read(last)
			isFull := len(page) == rowsPerQuery
			if isFull && page[rowsPerQuery-1].position() == last.position() {
				err = errInvalidTimes
			}
			if err != nil {
				yield(Event{}, err)
				return
			}
			for _, event := range page {
				if !yield(event, nil) {
					return
				}
			}
			if !isFull {
				return
			}
			last = page[rowsPerQuery-1]
		}
	}
}

// merge combines two sequences that begin with their newest events.
func merge(first, second events) events {
	return func(yield func(Event, error) bool) {
		next, stop := iter.Pull2(first)
		defer stop()
		head, headErr, hasHead := next()
		for event, err := range second {
			for hasHead && err == nil && (headErr != nil || event.Cursor().isBefore(head.Cursor())) {
				if !yield(head, headErr) || headErr != nil {
					return
				}
				head, headErr, hasHead = next()
			}
			if !yield(event, err) || err != nil {
				return
			}
		}
		for hasHead && yield(head, headErr) {
			head, headErr, hasHead = next()
		}
	}
}

func concat(sequences ...events) events {
	return func(yield func(Event, error) bool) {
		for _, sequence := range sequences {
			for event, err := range sequence {
				if !yield(event, err) || err != nil {
					return
				}
			}
		}
	}
}

// only returns the events of a sequence for which keep is true.
func only(sequence events, keep func(Event) bool) events {
	return func(yield func(Event, error) bool) {
		for event, err := range sequence {
			if (err != nil || keep(event)) && !yield(event, err) {
				return
			}
		}
	}
}

// atMost ends a sequence after a positive number of events.
func atMost(limit int64, sequence events) events {
	return func(yield func(Event, error) bool) {
		remaining := limit
		for event, err := range sequence {
			remaining--
			if !yield(event, err) || remaining == 0 {
				return
			}
		}
	}
}

func failureEvents(failures []store.Failure, err error) ([]Event, error) {
	converted := make([]Event, len(failures))
	for i, failure := range failures {
		converted[i] = failureEvent(failure)
	}
	return converted, err
}

func messageEvents(messages []store.MessageSummary, err error) ([]Event, error) {
	converted := make([]Event, len(messages))
	for i, message := range messages {
		converted[i] = messageEvent(message)
	}
	return converted, err
}
