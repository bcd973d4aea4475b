package triage

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// OldestKey compares the oldest key of a source with its retry horizon. It is convertible to doctor.OldestKey, which
// describes the fields.
type OldestKey struct {
	Source       string
	Age          time.Duration
	RetryHorizon time.Duration
	Note         string
	Problem      string
}

// Passes reports whether the source is known to have a key that is as old as its horizon.
func (k OldestKey) Passes() bool { return k.Age >= k.RetryHorizon }

// String returns the source and both figures.
func (k OldestKey) String() string {
	age := "oldest key " + FormatAge(k.Age)
	switch {
	case k.Problem != "":
		age = "oldest key unknown"
	case k.Age == 0:
		age = "no keys"
	}
	return fmt.Sprintf("%q: %s, retry horizon %s", k.Source, age, FormatAge(k.RetryHorizon))
}

const deletedEarlyRunbook = FindingsGuide + "#deleted-early"

// YoungKeysNote is the note for a source that has no key as old as its horizon.
const YoungKeysNote = "A source has no key as old as its retry horizon. That is normal if it is new or rarely used. " +
	"Otherwise its keys are deleted too early, and late retries are reprocessed. Check the source's name, and then find what " +
	"deletes its keys. See " + deletedEarlyRunbook

// AddOldestKeys adds an element to report.OldestKeys for each source that has a retry horizon, sorted by name. A key that
// cannot be read has a Problem, even if the cause is the deadline of ctx. The only error is the cancellation of ctx.
//
// It is not part of [Triage.Inspect], because it can take seconds, and the web UI does not show its result.
func (t Triage) AddOldestKeys(ctx context.Context, report *Report) error {
	ctx, cancel := context.WithTimeout(ctx, oldestKeysTimeout(ctx))
	defer cancel()
	for _, source := range slices.Sorted(maps.Keys(t.RetryHorizons)) {
		age, err := t.oldestKeyAge(ctx, report, source)
		key := OldestKey{Source: source, Age: age, RetryHorizon: t.RetryHorizons[source]}
		switch {
		case err != nil && errors.Is(ctx.Err(), context.Canceled):
			return fmt.Errorf("find the oldest keys: %w", ctx.Err())
		case err != nil:
			key.Problem = err.Error()
		case !key.Passes():
			key.Note = YoungKeysNote
		}
		report.OldestKeys = append(report.OldestKeys, key)
	}
	return nil
}

// oldestKeysTimeout limits the queries of all sources together, because an application may have a source per tenant. It leaves
// half of the remaining time to a caller that has more to do before its deadline.
func oldestKeysTimeout(ctx context.Context) time.Duration {
	const limit = 15 * time.Second
	if deadline, hasDeadline := ctx.Deadline(); hasDeadline {
		return min(limit, time.Until(deadline)/2)
	}
	return limit
}

func (t Triage) oldestKeyAge(ctx context.Context, report *Report, source string) (time.Duration, error) {
	if report.Has("schema") { // A query could succeed and miss keys, as with row-level security.
		return 0, fmt.Errorf("the table %s is missing or unusable", t.Table)
	}
	age, err := t.Admin.OldestKeyAge(ctx, source)
	if err != nil {
		return 0, store.WithContextError(ctx, err)
	}
	return age, nil
}

// RequireOldKeys adds the finding store.CheckDeletedEarly unless every source passes. It replaces the store's finding of
// that name, which names no source.
func (r *Report) RequireOldKeys() {
	var failed []string
	for _, key := range r.OldestKeys {
		if !key.Passes() {
			failed = append(failed, key.String())
		}
	}
	if len(failed) == 0 {
		return
	}
	const maxExamples = 5
	examples := strings.Join(failed[:min(len(failed), maxExamples)], "; ")
	r.remove(store.CheckDeletedEarly)
	r.Add(store.Finding{
		Check:    store.CheckDeletedEarly,
		Severity: store.Critical,
		Message: fmt.Sprintf("Sources in which no key as old as the retry horizon was found: %d of %d. They include %s. "+
			"If keys were deleted, late retries of their events will be reprocessed.", len(failed), len(r.OldestKeys), examples),
		Remedy: "Find what deletes the keys, such as a cleanup job or a shorter retention. If a source is new, or its oldest key " +
			"is unknown, see " + deletedEarlyRunbook,
	})
}
