package main

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// maxNamedSources is how many known sources a message lists.
const maxNamedSources = 20

// unknownSourceProblem returns a message that lists the known sources, if source has no keys, failures or messages.
// It returns "" for a known or empty source, if there are no sources at all, and if the inbox cannot be read.
func (a *application) unknownSourceProblem(ctx context.Context, source string) (string, error) {
	if source == "" {
		return "", nil
	}
	inUse, err := a.triage.HasEvents(ctx, source) // The list of known sources is slower, and may be incomplete.
	if err != nil || inUse {
		return "", err
	}
	tables, err := a.triage.Tables(ctx)
	if err != nil || tables.HidesMessages() {
		return "", err
	}
	known, err := a.knownSources(ctx)
	if err != nil || len(known) == 0 || slices.Contains(known, source) {
		return "", err
	}

	problem := fmt.Sprintf("unknown source %q (it has no stored keys, recorded failures or messages).", source)
	isSimilar := func(name string) bool { return strings.EqualFold(name, sanitize.Trim(source)) }
	if i := slices.IndexFunc(known, isSimilar); i >= 0 {
		problem += fmt.Sprintf(" Did you mean %q?", known[i])
	}
	var names []string
	for _, name := range known[:min(len(known), maxNamedSources)] {
		names = append(names, sanitize.ShellName(name))
	}
	problem += " Known sources: " + strings.Join(names, ", ")
	if len(known) > maxNamedSources {
		problem += " and more"
	}
	return problem + ".", nil
}

// knownSources returns the sources of the keys, the failures and the messages, sorted.
func (a *application) knownSources(ctx context.Context) ([]string, error) {
	sources, err := a.triage.Admin.Sources(ctx)
	if err != nil {
		return nil, err
	}
	backlog, err := a.triage.Backlog(ctx)
	if err != nil {
		return nil, err
	}
	for _, source := range backlog.Sources {
		sources = append(sources, source.Source)
	}
	slices.Sort(sources)
	return slices.Compact(sources), nil
}

// sourceLimitNote returns a warning if source is empty, and the table has more sources than a lookup by ID covers.
func (a *application) sourceLimitNote(ctx context.Context, source string) (string, error) {
	if source != "" {
		return "", nil
	}
	sources, err := a.triage.Admin.Sources(ctx)
	if err != nil || len(sources) < store.MaxSources {
		return "", err
	}
	const format = "Only the first %d sources, up to %q, were searched in full. Use --source to search another."
	return fmt.Sprintf(format, store.MaxSources, sources[len(sources)-1]), nil
}
