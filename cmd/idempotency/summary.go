package main

import (
	"cmp"
	"fmt"
	"io"
	"strings"

	"github.com/dustin/go-humanize"

	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
)

// The numbers of groups that follow a list, and that precede a confirmation.
const (
	maxListedGroups    = 10
	maxConfirmedGroups = 5
)

// printGroups prints the count and the label of each of the largest groups, and one count for the others.
func printGroups(out io.Writer, columns int, summary triage.Summary, limit int, label func(triage.Group) string) {
	countWidth := len(humanize.Comma(summary.Total())) + columnGap
	printLine := func(count int64, text string) {
		fmt.Fprintf(out, "%*s  %s\n", countWidth, humanize.Comma(count), wrapIndented(text, countWidth+columnGap, columns))
	}
	others := summary.Total()
	for _, group := range summary.Groups[:min(len(summary.Groups), limit)] {
		printLine(group.Count, label(group))
		others -= group.Count
	}
	if others > 0 {
		printLine(others, "with other errors")
	}
}

// groupLabel does not reword a reason, so that it can be copied to --error.
func groupLabel(group triage.Group) string { return sanitize.Excerpt(group.Label(), maxReasonWidth) }

func omitsText(group triage.Group) bool { return group.TextOmitted }

func describeSources(sources []string) string {
	const maxNamed = 3
	var names []string
	for _, source := range sources[:min(len(sources), maxNamed)] {
		names = append(names, sanitize.ShellWord(source))
	}
	if len(sources) > maxNamed {
		return strings.Join(names, ", ") + " and more"
	}
	return strings.Join(names, ", ")
}

// describeCounts returns a phrase such as "3 dead letters and 1 failure". It omits due messages.
func describeCounts(counts triage.Counts) string {
	return joinCounts(counted{counts.Dead, "dead letter"}, counted{counts.Waiting + counts.Due + counts.Held, "waiting message"},
		counted{counts.Running, "running message"}, counted{counts.Failures, "failure"})
}

type counted struct {
	count int64
	noun  string
}

// joinCounts omits zeros.
func joinCounts(counts ...counted) string {
	var parts []string
	for _, c := range counts {
		if c.count > 0 {
			parts = append(parts, quantity(c.count, c.noun))
		}
	}
	return cmp.Or(strings.Join(parts, " and "), "nothing")
}
