package triage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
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

	// RetryingProblem is the reason why a capped source may have failing messages although its Retrying is zero, or nil.
	RetryingProblem error

	// oldestRetrying has the age of each source's oldest pending message that has failed.
	oldestRetrying map[string]time.Duration
}

// SourceBacklog is one source's part of a [Backlog]. It is convertible to doctor.SourceBacklog.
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

	// Capped reports that the numbers of messages and OldestPending are lower bounds. That happens only with more than
	// 100,000 messages in all.
	Capped bool
}

// Stalled reports whether no worker handles the source, or the workers are far behind.
func (s SourceBacklog) Stalled() bool { return s.Overdue > StalledAfter }

// Backlog counts the events of each source. A problem with one table does not hide the counts of the other, so it is
// reported in Tables. The only error is the cancellation of ctx.
func (t Triage) Backlog(ctx context.Context) (Backlog, error) {
	backlog := Backlog{oldestRetrying: make(map[string]time.Duration)}
	sources := make(map[string]SourceBacklog)

	messages, err := t.countMessages(ctx)
	backlog.Tables.Inbox = t.inboxProblem(err)
	for _, counted := range messages {
		backlog.oldestRetrying[counted.Source] = counted.OldestRetrying
		sources[counted.Source] = SourceBacklog{
			Pending:       counted.Pending,
			Dead:          counted.Dead,
			Retrying:      counted.Retrying,
			OldestPending: counted.OldestPending,
			OldestDead:    counted.OldestDead,
			Overdue:       counted.Overdue,
			Capped:        counted.Capped,
		}
	}

	now := time.Now()
	failures, err := t.Admin.CountFailures(ctx, now)
	backlog.Tables.Failures = t.failuresProblem(ctx, err)
	for _, counted := range failures {
		source := sources[counted.Source]
		source.Failures += counted.Count
		source.OldestFailure = max(source.OldestFailure, store.Age(counted.Oldest, now))
		sources[counted.Source] = source
	}

	for _, name := range slices.Sorted(maps.Keys(sources)) {
		source := sources[name]
		source.Source = name
		backlog.Sources = append(backlog.Sources, source)
	}
	backlog.RetryingProblem = t.recountRetrying(ctx, &backlog) // This comes last, because it may use up the time of ctx.
	if errors.Is(ctx.Err(), context.Canceled) {
		return Backlog{}, ctx.Err()
	}
	return backlog, nil
}

// recountRetrying adds the failing messages that a capped count has missed. Their backoff puts them at the end of a backlog.
// It returns the first error.
func (t Triage) recountRetrying(ctx context.Context, backlog *Backlog) (problem error) {
	ctx, cancel := context.WithTimeout(ctx, failingTimeout)
	defer cancel()
	for i := range backlog.Sources {
		source := &backlog.Sources[i]
		if !source.Capped || source.Pending == 0 {
			continue
		}
		count, oldest, err := t.inbox.CountRetrying(ctx, t.pool, source.Source)
		if err != nil {
			problem = cmp.Or(problem, fmt.Errorf("the search for failing messages of source %q did not finish: %w", source.Source, err))
			continue
		}
		source.Retrying = min(count, source.Pending)
		source.OldestPending = max(source.OldestPending, oldest)
		backlog.oldestRetrying[source.Source] = oldest
	}
	return problem
}

func (t Triage) countMessages(ctx context.Context) ([]store.SourceBacklog, error) {
	if err := t.inbox.Probe(ctx, t.pool); err != nil {
		return nil, err
	}
	return t.inbox.Backlog(ctx, t.pool)
}

// CancelledCounts is the number of each source's dead letters that an operator has cancelled.
type CancelledCounts struct {
	BySource map[string]int64

	// Partial reports that only the newest MaxScanned dead letters were read.
	Partial bool
}

// CountCancelled is not a part of [Triage.Backlog], because no index has the reason of a dead letter.
func (t Triage) CountCancelled(ctx context.Context) (CancelledCounts, error) {
	counts := CancelledCounts{BySource: make(map[string]int64)}
	scanned := 0
	for letter, err := range t.newestFirst(ctx, Selection{Kinds: DeadLetters}, Cursor{}) {
		if err != nil || scanned == MaxScanned {
			counts.Partial = true
			return counts, err
		}
		scanned++
		if letter.IsCancelled() {
			counts.BySource[letter.Key.Source]++
		}
	}
	return counts, nil
}

// MaxPerHour is the number of dead letters at which [Triage.CountByHour] stops counting those of an hour.
const MaxPerHour = 10_000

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
		dead, err := t.inbox.CountDeadLetters(ctx, t.pool, scopes, MaxPerHour)
		if err != nil {
			return counts, err
		}
		copy(counts[:], dead)
	}
	if kinds&Failures == 0 {
		return counts, nil
	}
	failures, err := t.Admin.CountFailures(ctx, from)
	for _, counted := range failures {
		isShown := counted.Hour >= 0 && counted.Hour < int64(len(counts))
		if isShown && (source == "" || source == counted.Source) {
			counts[counted.Hour] += counted.Count
		}
	}
	return counts, err
}
