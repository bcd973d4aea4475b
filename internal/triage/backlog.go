package triage

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// StalledAfter is how long a message may be due before its source counts as stalled.
const StalledAfter = 5 * time.Minute

// Backlog counts the events that have not been processed.
type Backlog struct {
	// Tables tells which counts are unknown. They are zero in Sources.
	Tables Tables

	// Sources has the sources with such events, sorted by name.
	Sources []SourceBacklog
}

// SourceBacklog is one source's part of a [Backlog].
type SourceBacklog struct {
	Source string

	Failures int64
	Pending  int64
	Dead     int64

	// Retrying is the number of pending messages that have failed before.
	Retrying int64

	// These are the times since a first failed delivery, since a receipt, and since a message became a dead letter.
	OldestFailure time.Duration
	OldestPending time.Duration
	OldestDead    time.Duration

	// Overdue is how long the message that has been due the longest has waited for a worker.
	Overdue time.Duration
}

// Stalled reports whether no worker handles the source, or the workers are far behind.
func (s SourceBacklog) Stalled() bool { return s.Overdue > StalledAfter }

// Backlog counts the events of each source exactly. It reads the failures table, whose size is limited, and the inbox's
// indexes.
func (t Triage) Backlog(ctx context.Context) (Backlog, error) {
	backlog := Backlog{Tables: Tables{Inbox: t.inbox.Probe(ctx, t.pool)}}
	if backlog.Tables.Inbox != nil && !t.isUnavailable(backlog.Tables.Inbox) {
		return Backlog{}, backlog.Tables.Inbox
	}

	// The failures table is only a record, so no problem with it fails a health check.
	sources, err := t.countFailures(ctx)
	backlog.Tables.Failures = err
	if ctx.Err() != nil {
		return Backlog{}, ctx.Err()
	}

	if backlog.Tables.Inbox == nil {
		messages, err := t.inbox.Backlog(ctx, t.pool)
		if err != nil {
			return Backlog{}, err
		}
		for _, counted := range messages {
			sources[counted.Source] = sources[counted.Source].withMessages(counted)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(sources)) {
		source := sources[name]
		source.Source = name
		backlog.Sources = append(backlog.Sources, source)
	}
	return backlog, nil
}

func (s SourceBacklog) withMessages(counted store.SourceBacklog) SourceBacklog {
	s.Pending = counted.Pending
	s.Retrying = counted.Retrying
	s.Dead = counted.Dead
	s.OldestPending = counted.OldestPending
	s.OldestDead = counted.OldestDead
	s.Overdue = counted.Overdue
	return s
}

// countFailures returns an empty map with an error.
func (t Triage) countFailures(ctx context.Context) (map[string]SourceBacklog, error) {
	sources := make(map[string]SourceBacklog)
	now := time.Now()
	for failure, err := range t.failures(ctx, Selection{}, Cursor{}) {
		if err != nil {
			clear(sources)
			return sources, err
		}
		source := sources[failure.Key.Source]
		source.Failures++
		source.OldestFailure = max(source.OldestFailure, store.Age(failure.FirstAt, now))
		sources[failure.Key.Source] = source
	}
	return sources, nil
}

// CountByHour counts failures and dead letters by the time of their last failure, in the 24 hours that begin at from. An
// empty source matches any.
func (t Triage) CountByHour(ctx context.Context, kinds Kinds, source string, from time.Time) ([24]int64, error) {
	var counts [24]int64
	hour := func(n int) time.Time { return from.Add(time.Duration(n) * time.Hour) }
	if kinds&DeadLetters != 0 {
		scopes := make([]store.Scope, len(counts))
		for n := range scopes {
			scopes[n] = store.Scope{Source: source, Since: hour(n), Until: hour(n + 1)}
		}
		dead, err := t.inbox.CountDeadLetters(ctx, t.pool, scopes)
		if err != nil {
			return counts, err
		}
		copy(counts[:], dead)
	}
	if kinds&Failures == 0 {
		return counts, nil
	}
	for failure, err := range t.failures(ctx, Selection{Source: source, Since: from, Until: hour(len(counts))}, Cursor{}) {
		if err != nil {
			return counts, err
		}
		counts[failure.FailedAt.Sub(from)/time.Hour]++
	}
	return counts, nil
}
