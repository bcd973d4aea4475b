package triage

import (
	"cmp"
	"context"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Counts is a number of events, by kind.
type Counts struct {
	Failures int64
	Dead     int64
	Waiting  int64
	Due      int64
	Running  int64
	Held     int64

	// Expired is the number of messages whose retry must be forced.
	Expired int64

	// Unordered is the number of messages for which [Event.LacksOrderingKey] is true.
	Unordered int64

	// Omitted is the number of cancelled messages that [Selection.ForRetry] has left out. No other field includes them.
	Omitted int64
}

// Total returns the sum of the kinds.
func (c Counts) Total() int64 { return c.Failures + c.Dead + c.Pending() }

// Reached returns, for the result of an action, how many events it has changed or has skipped as expired.
func (c Counts) Reached() int64 { return c.Total() + c.Expired }

// Pending returns the number of pending messages.
func (c Counts) Pending() int64 { return c.Waiting + c.Due + c.Running + c.Held }

func (c Counts) plus(kind Kinds, count int64) Counts {
	switch kind {
	case Failures:
		c.Failures += count
	case DeadLetters:
		c.Dead += count
	case Waiting:
		c.Waiting += count
	case Due:
		c.Due += count
	case Running:
		c.Running += count
	case Held:
		c.Held += count
	}
	return c
}

// Summary describes a selection.
type Summary struct {
	Counts

	// Failing is the number of pending messages that have failed before.
	Failing int64

	// Stalled is the number of pending messages that have been due for longer than StalledAfter.
	Stalled int64

	// Cancelled is the number of messages that an operator has cancelled.
	Cancelled int64

	// Ordered is the number of messages that have an ordering key.
	Ordered int64

	// Redelivered is the number of dead letters that [Triage.RecountForRetry] has omitted from the other fields.
	Redelivered int64

	// RunningKeys has the keys of up to maxRunningKeys running messages.
	RunningKeys []store.Key

	// Groups has up to MaxScanned reasons, the most frequent first. Held messages form HeldGroup.
	Groups []Group

	// Errors is like Groups, but counts a held message under its last error. Do not select by its IDs.
	Errors []Group

	// Partial reports that only MaxScanned events were read.
	Partial bool

	// Confirmed makes an action omit the events that fail or arrive after the summary was made, so that it affects
	// nothing that an operator has not agreed to. It selects nothing if nothing was found.
	Confirmed Selection
}

// Matched returns the number of events that the selection has matched, including those that a retry omits.
func (s Summary) Matched() int64 { return s.Total() + s.Redelivered }

// Sources returns the sources of the groups, sorted.
func (s Summary) Sources() []string {
	var sources []string
	for _, group := range s.Groups {
		sources = append(sources, group.Sources...)
	}
	slices.Sort(sources)
	return slices.Compact(sources)
}

const maxRunningKeys = 100

// Group is the events of a [Summary] that have the same reason, apart from IDs, or that are held back.
type Group struct {
	// ID is the value for Selection.Group.
	ID string

	// Reason has a mask in place of the words that differ between the events. It is empty for HeldGroup.
	Reason string

	TextOmitted bool
	Count       int64

	// Kinds has the kinds of its events.
	Kinds Kinds

	// Sources has up to store.MaxSources names, sorted.
	Sources []string

	// Newest is the time of the last failure. It is zero for the pending messages that have not failed.
	Newest time.Time

	pattern pattern
}

// Label returns the reason, or a description of a group that has none.
func (g Group) Label() string {
	if g.ID == HeldGroup {
		return "held back"
	}
	if g.Newest.IsZero() {
		return "(no failed attempt)"
	}
	return cmp.Or(g.Reason, "(no text)")
}

func later(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}

// Summarize describes a selection from its first MaxScanned events. Of the pending messages, it reads the failing ones first.
func (t Triage) Summarize(ctx context.Context, selection Selection) (Summary, error) {
	return t.summarize(ctx, selection, t.failingFirst(ctx, selection), MaxScanned, nil)
}

// Count describes a whole selection, in constant memory. It calls progress regularly, unless that is nil.
func (t Triage) Count(ctx context.Context, selection Selection, progress func(Counts)) (Summary, error) {
	return t.summarize(ctx, selection, t.pending(ctx, selection), math.MaxInt, progress)
}

func (t Triage) summarize(ctx context.Context, selection Selection, pending events, scanLimit int, progress func(Counts)) (Summary, error) {
	s := newSummarizer(selection)
	scanned := 0
	for event, err := range concat(t.newestFirst(ctx, selection, Cursor{}), withoutRepeats(pending)) {
		if err != nil {
			return Summary{}, err
		}
		if scanned == scanLimit {
			s.Partial = true
			break
		}
		scanned++
		if progress != nil && scanned%rowsPerQuery == 0 {
			progress(s.Counts)
		}
		if selection.matchesRest(event) {
			s.add(event)
		}
		if selection.omits(event) {
			s.Omitted++
		}
	}
	return s.result(), nil
}

// withoutRepeats omits the pending messages that a worker has moved to a later page. Workers take a source's first
// messages, so only those are remembered.
func withoutRepeats(pending events) events {
	var source string
	seen := make(map[store.MessageID]bool)
	return only(pending, func(message Event) bool {
		if message.Key.Source != source {
			source = message.Key.Source
			clear(seen)
		}
		isNew := !seen[message.messageID()]
		if len(seen) < MaxScanned {
			seen[message.messageID()] = true
		}
		return isNew
	})
}

// SummaryOf describes events that have been read already. The result confirms nothing.
func SummaryOf(listed []Event) Summary {
	s := newSummarizer(Selection{})
	for _, event := range listed {
		s.add(event)
	}
	s.Confirmed = Selection{}
	return s.result()
}

// summarizer builds a Summary.
type summarizer struct {
	Summary

	groups groups
	errors groups
}

type groups map[groupKey]*Group

type groupKey struct {
	maskedReason string
	isHeld       bool
}

func newSummarizer(selection Selection) *summarizer {
	selection.Kinds = 0
	return &summarizer{Summary: Summary{Confirmed: selection}, groups: groups{}, errors: groups{}}
}

func (s *summarizer) add(event Event) {
	s.Counts = s.plus(event.Kind, 1)
	s.Confirmed = s.Confirmed.extendedTo(event)
	if event.Expired {
		s.Expired++
	}
	if event.State == Pending && !event.FailedAt.IsZero() {
		s.Failing++
	}
	if event.Stalled {
		s.Stalled++
	}
	if event.IsCancelled() {
		s.Cancelled++
	}
	if event.OrderingKey != "" {
		s.Ordered++
	}
	if event.LacksOrderingKey() {
		s.Unordered++
	}
	if event.IsRunning() && len(s.RunningKeys) < maxRunningKeys {
		s.RunningKeys = append(s.RunningKeys, event.Key)
	}
	s.addToGroups(event)
}

func (s *summarizer) addToGroups(event Event) {
	reason := event.pattern()
	key := groupKey{maskedReason: reason.masked()}
	s.errors.add(key, event, reason)
	if event.isInHeldGroup() {
		event.Error = ""
		s.groups.add(groupKey{isHeld: true}, event, nil)
		return
	}
	s.groups.add(key, event, reason)
}

func (all groups) add(key groupKey, event Event, reason pattern) {
	g := all[key]
	switch {
	case g == nil && len(all) == MaxScanned:
		return
	case g == nil:
		g = &Group{ID: event.Group(), Reason: strings.Clone(event.Reason()), pattern: slices.Clone(reason)}
		all[key] = g
	case g.Reason != event.Reason():
		g.pattern.generalize(reason)
		g.Reason = g.pattern.String()
	}
	g.Count++
	g.Kinds |= event.Kind
	g.TextOmitted = g.TextOmitted || event.TextOmitted()
	g.Newest = later(g.Newest, event.FailedAt)
	if index, found := slices.BinarySearch(g.Sources, event.Key.Source); !found && len(g.Sources) < store.MaxSources {
		g.Sources = slices.Insert(g.Sources, index, event.Key.Source)
	}
}

func (s *summarizer) result() Summary {
	s.Groups = s.groups.sorted()
	s.Errors = s.errors.sorted()
	return s.Summary
}

func (all groups) sorted() []Group {
	var sorted []Group
	for _, group := range all {
		sorted = append(sorted, *group)
	}
	slices.SortFunc(sorted, func(a, b Group) int {
		return cmp.Or(cmp.Compare(b.Count, a.Count), strings.Compare(a.Reason, b.Reason), strings.Compare(a.ID, b.ID))
	})
	return sorted
}

// extendedTo returns a confirmed selection that includes an event.
func (s Selection) extendedTo(event Event) Selection {
	s.Kinds |= event.Kind
	switch event.State {
	case Failed:
		s.Counted.Failure = later(s.Counted.Failure, event.FailedAt)
	case Dead:
		s.Counted.DeadLetter = later(s.Counted.DeadLetter, event.FailedAt)
	case Pending:
		s.Counted.Waiting = later(s.Counted.Waiting, event.FailedAt)
		s.Counted.Receipt = later(s.Counted.Receipt, event.FirstAt)
		if s.FirstReceipt.IsZero() || s.precedesCount(event) {
			s.FirstReceipt = event.FirstAt
		}
		if event.hasAllAttempts {
			s.Counted.Queued = later(s.Counted.Queued, event.NextAttempt)
		}
	}
	if event.Expired {
		s.Counted.Expiry = later(s.Counted.Expiry, event.SafeUntil)
	}
	return s
}
