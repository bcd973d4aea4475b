package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
)

// errDuplicates means that an endpoint does not handle duplicates correctly.
var errDuplicates = errors.New("the endpoint does not handle duplicates correctly")

// deliveryReport is the result of the deliver command.
type deliveryReport struct {
	event     event
	responses responseGroups

	// verdict summarizes the behavior of an endpoint that passed. Otherwise err describes what is wrong.
	verdict string
	err     error
}

func newDeliveryReport(sent event, responses responseGroups) deliveryReport {
	distinctStored := responses.reclassifyStored()
	slices.SortStableFunc(responses, func(a, b *responseGroup) int {
		return cmp.Compare(slices.Index(kindOrder, a.Kind), slices.Index(kindOrder, b.Kind))
	})
	report := deliveryReport{event: sent, responses: responses}
	report.verdict, report.err = judgeResponses(responses, distinctStored)
	return report
}

// judgeResponses returns a sentence that summarizes the endpoint's behavior, or an error that describes what is wrong.
func judgeResponses(responses responseGroups, distinctStored int) (string, error) {
	first := responses.count(kindFirst)
	replays := responses.count(kindReplay)
	failed := responses.count(kindError)
	lost := responses.count(kindNone)
	total := first + replays + responses.count(kindInFlight) + failed + lost
	deliveries := countOf(total, "delivery", "deliveries")
	switch {
	case first > 1:
		return "", fmt.Errorf(`%w: %d responses lack the header "Idempotent-Replayed: true", `+
			"so the event may have been processed %[2]d times", errDuplicates, first)
	case distinctStored > 1:
		return "", fmt.Errorf("%w: the event got %d different responses; use --json to see them in full", errDuplicates, distinctStored)
	case failed > 0:
		return "", fmt.Errorf("%d of %s failed: check the response body and the endpoint's log", failed+lost, deliveries)
	case lost > 0:
		return "", fmt.Errorf("%d of %s got no response: check the URL and that the endpoint is running", lost, deliveries)
	case distinctStored == 0:
		return "", errors.New("an earlier delivery of the event is still in flight: check whether its handler is stuck")
	case first == 0:
		return "PASSED: the event was processed before this run; its response was replayed.", nil
	case replays == 0:
		return "The event was processed, but there was no replay to compare. Increase --times.", nil
	}
	return "PASSED: 1 first response and " + countOf(replays, "replay", "replays") + " of it.", nil
}

// countOf returns a number followed by the matching form of a noun.
func countOf(n int, singular, plural string) string {
	if n == 1 {
		return "1 " + singular
	}
	return fmt.Sprint(n, " ", plural)
}

// printJSON prints the report as JSON. It returns the report's error, if any.
func (r deliveryReport) printJSON(out io.Writer) error {
	fields := map[string]any{"event_id": r.event.id, "ok": r.err == nil, "says": r.verdict, "answers": r.responses}
	if r.err != nil {
		fields["says"] = r.err.Error()
	}
	if r.event.replacedID != "" {
		fields["replaced_event_id"] = r.event.replacedID
	}
	return cmp.Or(printASCII(out, fields), r.err)
}

// printText prints the responses as a table, followed by the verdict and a note, which are wrapped to the given number
// of columns. It returns the report's error, if any.
func (r deliveryReport) printText(out io.Writer, note string, columns int) error {
	title := "Event " + r.event.id
	if eventType := r.event.eventType(); eventType != "" {
		title += " (" + eventType + ")"
	}
	fmt.Fprintf(out, "%s\n\n", printable([]byte(title)))

	table := tabwriter.NewWriter(out, 0, 0, columnGap, ' ', 0)
	fmt.Fprintln(table, "COUNT\tRESPONSE\tSTATUS\tLATENCY\tBODY")
	for _, group := range r.responses {
		status := "-"
		if group.Status > 0 {
			status = strconv.Itoa(group.Status)
		}
		body := printable([]byte(strings.Join(strings.Fields(group.Body), " ")))
		fmt.Fprintf(table, "%d\t%s\t%s\t%s\t%.200s\n", group.Count, group.label(), status, latencyRange(group), body)
	}
	if err := table.Flush(); err != nil {
		return err
	}
	for _, paragraph := range []string{r.verdict, note} {
		if paragraph != "" {
			fmt.Fprintf(out, "\n%s\n", wrapText(paragraph, columns))
		}
	}
	if r.err != nil {
		fmt.Fprintln(out) // Separate the error, which the caller prints.
	}
	return r.err
}

// latencyRange formats a group's shortest and longest response time, such as "3-25 ms".
func latencyRange(group *responseGroup) string {
	fastest := fmt.Sprintf("%.0f", 1000*group.Fastest)
	slowest := fmt.Sprintf("%.0f", 1000*group.Slowest)
	if fastest == slowest {
		return fastest + " ms"
	}
	return fastest + "-" + slowest + " ms"
}
