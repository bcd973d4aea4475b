package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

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
