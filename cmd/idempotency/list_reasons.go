package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/dustin/go-humanize"

	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/triage"
)

// summarize counts the matches of a search by reason, including those beyond --limit as far as one bounded query reaches.
func (l *listCommand) summarize(ctx context.Context, selection triage.Selection, found failedSearch) (triage.Summary, error) {
	listed := summaryOf(found.events)
	hasMore := len(found.events) > l.limit
	listed.Partial = hasMore || !found.searchedBackTo.IsZero()
	if !hasMore {
		return listed, nil
	}
	summary, err := l.triage.Summarize(ctx, selection)
	if err != nil || summary.Total() >= listed.Total() {
		return summary, err
	}
	return listed, nil // The search has read further than a summary does.
}

// summaryOf sets the parts of a summary that list prints.
func summaryOf(events []triage.Event) triage.Summary {
	var summary triage.Summary
	counts := make(map[string]int64)
	for _, event := range events {
		counts[event.Reason()]++
		if event.State == triage.Failed {
			summary.Failures++
		} else {
			summary.Dead++
		}
		if event.Expired {
			summary.Expired++
		}
	}
	for reason, count := range counts {
		summary.Groups = append(summary.Groups, triage.Group{Reason: reason, Count: count})
	}
	slices.SortFunc(summary.Groups, func(a, b triage.Group) int {
		return cmp.Or(cmp.Compare(b.Count, a.Count), strings.Compare(a.Reason, b.Reason))
	})
	return summary
}

// maxReasons is how many reasons a summary names.
const maxReasons = 10

// printReasons prints the count per reason. Reasons appear as they are stored, so that they can be copied to --error.
func printReasons(out io.Writer, columns int, summary triage.Summary) {
	if summary.Total() == 0 {
		return
	}
	var totals []string
	if summary.Failures > 0 {
		totals = append(totals, quantity(summary.Failures, "failure"))
	}
	if summary.Dead > 0 {
		totals = append(totals, quantity(summary.Dead, "dead letter"))
	}
	heading := strings.Join(totals, " and ") + ", by reason:"
	if summary.Partial {
		heading = "Older events were not counted. At least " + heading
	}
	fmt.Fprintln(out, wrapText(heading, columns))

	countWidth := len(humanize.Comma(summary.Total())) + columnGap
	printLine := func(count int64, text string) {
		indent := countWidth + columnGap
		fmt.Fprintf(out, "%*s  %s\n", countWidth, humanize.Comma(count), wrapIndented(text, indent, columns))
	}
	rest := summary.Total()
	named := summary.Groups[:min(len(summary.Groups), maxReasons)]
	for _, group := range named {
		printLine(group.Count, cmp.Or(truncate(sanitize.Line(group.Reason), maxReasonWidth), "(empty)"))
		rest -= group.Count
	}
	if rest > 0 {
		printLine(rest, "with "+quantity(int64(len(summary.Groups)-len(named)), "other reason")+": use --error TEXT to count similar ones together")
	}
}
