package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
)

// errDuplicates means that an endpoint does not handle duplicates correctly.
var errDuplicates = errors.New("the endpoint does not know duplicates")

// responseKind classifies the response to a delivery. The values appear in the output.
type responseKind string

const (
	kindFirst    responseKind = "first"
	kindReplay   responseKind = "replay"
	kindInFlight responseKind = "in flight"
	kindRejected responseKind = "refused"
	kindNone     responseKind = "none"
)

// response is an endpoint's response to one delivery. For kindNone, Status is 0 and Body is the error message.
type response struct {
	Kind   responseKind `json:"kind"`
	Status int          `json:"status"`
	Body   string       `json:"body"`
}

// responseContent is the part of a response that a replay must repeat.
type responseContent struct {
	status int
	body   string
}

func (r response) content() responseContent { return responseContent{status: r.Status, body: r.Body} }

// responseGroup counts identical responses.
type responseGroup struct {
	response

	Count   int     `json:"count"`
	Fastest float64 `json:"fastest_seconds"`
	Slowest float64 `json:"slowest_seconds"`
}

// responseGroups has one group for each distinct response, in order of arrival.
type responseGroups []*responseGroup

// add counts a response that took the given time, and returns the updated list.
func (groups responseGroups) add(got response, seconds float64) responseGroups {
	for _, group := range groups {
		if group.response == got {
			group.Count++
			group.Fastest = min(group.Fastest, seconds)
			group.Slowest = max(group.Slowest, seconds)
			return groups
		}
	}
	return append(groups, &responseGroup{response: got, Count: 1, Fastest: seconds, Slowest: seconds})
}

// reclassifyStored marks an error response as a first response if it matches a stored one. It was then the handler's own
// result, and not a rejection of the delivery. It returns the number of distinct stored responses.
func (groups responseGroups) reclassifyStored() int {
	stored := map[responseContent]bool{}
	for _, group := range groups {
		if group.Kind == kindReplay {
			stored[group.content()] = true
		}
	}
	for _, group := range groups {
		if group.Kind == kindRejected && stored[group.content()] {
			group.Kind = kindFirst
		}
		if group.Kind == kindFirst {
			stored[group.content()] = true
		}
	}
	return len(stored)
}

// verdict returns a sentence that summarizes the endpoint's behavior, or an error that describes what is wrong with it.
func (groups responseGroups) verdict(distinctStored int) (string, error) {
	count := map[responseKind]int{}
	for _, group := range groups {
		count[group.Kind] += group.Count
	}
	failed := count[kindRejected] + count[kindNone]
	switch {
	case count[kindFirst] > 1:
		return "", fmt.Errorf("%w: %d answers do not say that they are replays, so the event may have taken effect each time", errDuplicates, count[kindFirst])
	case distinctStored > 1:
		return "", fmt.Errorf("%w: one event got %d different answers, which --json prints in full", errDuplicates, distinctStored)
	case failed > 0:
		return "", fmt.Errorf("%d deliveries failed: the reason is in what came back, or in the endpoint's log", failed)
	case distinctStored == 0:
		return "", errors.New("another delivery of the event is in flight all the time: does its handler hang?")
	case count[kindFirst] == 0:
		return "The endpoint behaves as it should: the event took effect earlier, and each delivery got the answer of that time.", nil
	case count[kindReplay] == 0:
		return "One answer, and no duplicate to compare it with: deliver at least twice.", nil
	}
	return fmt.Sprintf("The endpoint behaves as it should: one first answer, and %d replays of it.", count[kindReplay]), nil
}

// printJSON prints the responses and their verdict as JSON. It returns the verdict's error, if any.
func (groups responseGroups) printJSON(out io.Writer, id string) error {
	verdict, err := groups.verdict(groups.reclassifyStored())
	if err != nil {
		verdict = err.Error()
	}
	report := map[string]any{"event_id": id, "ok": err == nil, "says": verdict, "answers": groups}
	return cmp.Or(printASCII(out, report), err)
}

// printText prints the responses as a table, followed by a positive verdict. It returns the verdict's error, if any.
func (groups responseGroups) printText(out io.Writer, id, eventType string) error {
	verdict, err := groups.verdict(groups.reclassifyStored())
	lines := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintf(lines, "Event %s\n\nanswers\tkind\tstatus\tmilliseconds\tbody\n", strings.TrimSpace(id+" "+eventType))
	for _, group := range groups {
		body := printable([]byte(strings.Join(strings.Fields(group.Body), " ")))
		fmt.Fprintf(lines, "%d\t%s\t%d\t%.0f to %.0f\t%.200s\n", group.Count, group.Kind, group.Status, 1000*group.Fastest, 1000*group.Slowest, body)
	}
	if err == nil {
		fmt.Fprintf(lines, "\n%s\n", verdict)
	}
	return cmp.Or(lines.Flush(), err)
}
