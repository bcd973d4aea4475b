package triage

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"iter"
	"math"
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
}

// List returns up to limit of the selected failures and dead letters, beginning with the newest failure before a cursor.
func (t Triage) List(ctx context.Context, selection Selection, before Cursor, limit int) (Page, error) {
	var page Page
	var last Cursor
	scanned := 0
	for event, err := range t.newestFirst(ctx, selection, before) {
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

// ListPending returns up to limit pending messages, in the order of their next attempt. It ignores selection.Kinds, and
// applies Since and Until to the time of receipt. The page has no Next.
func (t Triage) ListPending(ctx context.Context, selection Selection, limit int) (Page, error) {
	scope := store.Scope{Source: selection.Source, EventID: selection.EventID}
	scanLimit := max(limit, MaxScanned)
	messages, err := t.inbox.Pending(ctx, t.pool, scope, scanLimit+1)
	if err != nil {
		return Page{}, err
	}
	var page Page
	for _, message := range messages[:min(len(messages), scanLimit)] {
		event := messageEvent(message)
		if len(page.Events) < limit && selection.includes(event.FirstAt) && selection.matchesRest(event) {
			page.Events = append(page.Events, event)
		}
	}
	page.Partial = len(page.Events) < limit && len(messages) > scanLimit
	return page, nil
}

// maxMessagesOfEvent limits the result of FindMessages.
const maxMessagesOfEvent = 100

// FindMessages returns up to 100 pending messages and dead letters of an event. An empty source matches any. It also finds
// an ID that continues after a space, as GitHub's does with the hook ID. Without a readable inbox, it finds nothing.
func (t Triage) FindMessages(ctx context.Context, key store.Key) ([]Event, error) {
	err := t.inbox.Probe(ctx, t.pool)
	if t.isUnavailable(err) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return messageEvents(t.inbox.Find(ctx, t.pool, key, maxMessagesOfEvent))
}

// Payload is the content of a message. URL and ProviderID are set for a webhook.
type Payload struct {
	URL        string
	ProviderID string
	Header     map[string][]string
	Body       []byte
}

// Payload returns the payload of a message, or nil if it has been processed or discarded.
func (t Triage) Payload(ctx context.Context, event Event) (*Payload, error) {
	stored, err := t.inbox.Read(ctx, t.pool, event.messageID())
	if err != nil || stored == nil {
		return nil, err
	}
	header := store.DecodeMessageHeader(stored.Header)
	take := func(name string) string {
		defer delete(header, name)
		return cmp.Or(header[name]...)
	}
	return &Payload{URL: take(store.URLHeader), ProviderID: take(store.ProviderIDHeader), Header: header, Body: stored.Body}, nil
}

// Counts is a number of events, by kind.
type Counts struct {
	Failures int64
	Dead     int64
	Waiting  int64

	// Expired is the number of messages whose retry must be forced.
	Expired int64
}

// Total returns the sum of the kinds.
func (c Counts) Total() int64 { return c.Failures + c.Dead + c.Waiting }

func (c Counts) plus(state State, count int64) Counts {
	switch state {
	case Failed:
		c.Failures += count
	case Dead:
		c.Dead += count
	case Pending:
		c.Waiting += count
	}
	return c
}

// Summary describes a selection.
type Summary struct {
	Counts

	// Groups has up to MaxScanned reasons, the most frequent first.
	Groups []Group

	// Partial reports that only MaxScanned events were read, beginning with the newest.
	Partial bool

	// Confirmed makes Retry and Discard omit the events that fail after the summary was made, so that they affect
	// nothing that an operator has not agreed to. It selects nothing if nothing was found.
	Confirmed Selection
}

// Group is the events of a [Summary] that have the same reason.
type Group struct {
	// ID is the value for Selection.Group.
	ID          string
	Reason      string
	TextOmitted bool
	Count       int64

	// Sources has up to store.MaxSources names, sorted.
	Sources []string

	// Oldest and Newest are times of a last failure.
	Oldest time.Time
	Newest time.Time
}

func (g *Group) add(event Event) {
	g.Count++
	g.TextOmitted = g.TextOmitted || event.TextOmitted()
	if index, found := slices.BinarySearch(g.Sources, event.Key.Source); !found && len(g.Sources) < store.MaxSources {
		g.Sources = slices.Insert(g.Sources, index, event.Key.Source)
	}
	if event.FailedAt.Before(g.Oldest) {
		g.Oldest = event.FailedAt
	}
	g.Newest = later(g.Newest, event.FailedAt)
}

func later(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}

// Summarize describes a selection from its newest MaxScanned events.
func (t Triage) Summarize(ctx context.Context, selection Selection) (Summary, error) {
	return t.summarize(ctx, selection, MaxScanned, nil)
}

// Count describes a whole selection, in constant memory. It calls progress regularly, unless that is nil.
func (t Triage) Count(ctx context.Context, selection Selection, progress func(Counts)) (Summary, error) {
	return t.summarize(ctx, selection, math.MaxInt, progress)
}

func (t Triage) summarize(ctx context.Context, selection Selection, scanLimit int, progress func(Counts)) (Summary, error) {
	var summary Summary
	summary.Confirmed = selection
	summary.Confirmed.Kinds = 0
	groups := make(map[string]*Group)
	scanned := 0
	for event, err := range concat(t.newestFirst(ctx, selection, Cursor{}), t.waiting(ctx, selection)) {
		if err != nil {
			return Summary{}, err
		}
		if scanned == scanLimit {
			summary.Partial = true
			break
		}
		scanned++
		if progress != nil && scanned%rowsPerQuery == 0 {
			progress(summary.Counts)
		}
		if !selection.matchesRest(event) {
			continue
		}
		summary.Counts = summary.plus(event.State, 1)
		if event.Expired {
			summary.Expired++
		}
		summary.Confirmed = summary.Confirmed.extendedTo(event)
		addToGroup(groups, event)
	}

	for _, group := range groups {
		summary.Groups = append(summary.Groups, *group)
	}
	slices.SortFunc(summary.Groups, func(a, b Group) int {
		return cmp.Or(cmp.Compare(b.Count, a.Count), strings.Compare(a.Reason, b.Reason))
	})
	return summary, nil
}

// extendedTo returns a confirmed selection that includes an event.
func (s Selection) extendedTo(event Event) Selection {
	switch event.State {
	case Failed:
		s.Kinds |= Failures
		s.Counted.Failure = later(s.Counted.Failure, event.FailedAt)
	case Dead:
		s.Kinds |= DeadLetters
		s.Counted.DeadLetter = later(s.Counted.DeadLetter, event.FailedAt)
	case Pending:
		s.Kinds |= Waiting
		s.Counted.Waiting = later(s.Counted.Waiting, event.FailedAt)
	}
	if event.Expired {
		s.Counted.Expiry = later(s.Counted.Expiry, event.SafeUntil)
	}
	return s
}

func addToGroup(groups map[string]*Group, event Event) {
	reason := event.Reason()
	group := groups[reason]
	if group == nil && len(groups) == MaxScanned {
		return
	}
	if group == nil {
		group = &Group{ID: event.Group(), Reason: strings.Clone(reason), Oldest: event.FailedAt}
		groups[group.Reason] = group
	}
	group.add(event)
}

// events is a sequence that ends after an error. Those in this file apply a selection, except for its matchesRest, so that
// a caller can limit the number of rows that it reads.
type events = iter.Seq2[Event, error]

func noEvents(func(Event, error) bool) {}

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
	if until := (Cursor{Time: selection.Until}); !until.IsZero() && (before.IsZero() || until.isBefore(before)) {
		before = until
	}
	if selection.EventID != "" {
		return inPages(Event{}, func(Event) ([]Event, error) {
			found, err := failureEvents(t.Admin.FindFailures(ctx, store.Key{Source: selection.Source, EventID: selection.EventID}))
			isExcluded := func(e Event) bool {
				return !selection.includes(e.FailedAt) || !before.IsZero() && !e.Cursor().isBefore(before)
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
	return inPages(after.event(), func(last Event) ([]Event, error) {
		return messageEvents(t.inbox.DeadLetters(ctx, t.pool, selection.scope(), order, last.position(), rowsPerQuery))
	})
}

// waiting returns the messages of one source after another.
func (t Triage) waiting(ctx context.Context, selection Selection) events {
	if selection.Kinds&Waiting == 0 {
		return noEvents
	}
	if selection.Source != "" {
		return inPages(Event{}, func(last Event) ([]Event, error) {
			return messageEvents(t.inbox.Waiting(ctx, t.pool, selection.scope(), last.position(), rowsPerQuery))
		})
	}
	return func(yield func(Event, error) bool) {
		sources, err := t.inbox.Backlog(ctx, t.pool)
		if err != nil {
			yield(Event{}, err)
			return
		}
		var sequences []events
		for _, source := range sources {
			if source.Pending > 0 {
				selection.Source = source.Source
				sequences = append(sequences, t.waiting(ctx, selection))
			}
		}
		concat(sequences...)(yield)
	}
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

func failureEvents(failures []store.Failure, err error) ([]Event, error) {
	converted := make([]Event, len(failures))
	for i, failure := range failures {
		converted[i] = FailureEvent(failure)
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
