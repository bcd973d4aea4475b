package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
)

// errDuplicates is that an endpoint does not answer duplicates as such.
var errDuplicates = errors.New("the endpoint does not know duplicates")

// received is what a delivery was answered.
type received struct {
	Kind   string `json:"kind"`   // first, replay, in flight, refused or none
	Status int    `json:"status"` // 0: none
	Body   string `json:"body"`   // or why there is no answer
}

// answers has one element for all that are equal.
type answers []*counted

type counted struct {
	received

	Count   int     `json:"count"`
	Fastest float64 `json:"fastest_seconds"`
	Slowest float64 `json:"slowest_seconds"`
}

func (a answers) add(got received, seconds float64) answers {
	at := slices.IndexFunc(a, func(c *counted) bool { return c.received == got })
	if at < 0 {
		at, a = len(a), append(a, &counted{received: got, Fastest: seconds})
	}
	c := a[at]
	c.Count, c.Fastest, c.Slowest = c.Count+1, min(c.Fastest, seconds), max(c.Slowest, seconds)
	return a
}

// judge says in a sentence whether the endpoint behaves as it should. An error says what is wrong.
func (a answers) judge() (string, error) {
	count := map[string]int{}   // of each kind
	kept := map[received]bool{} // what the event was answered, as if it were refused
	for _, c := range a {
		if c.Kind == "replay" {
			kept[received{"refused", c.Status, c.Body}] = true
		}
	}
	for _, c := range a {
		if kept[c.received] {
			c.Kind = "first" // the handler has decided to answer so, or it would not be replayed
		}
		count[c.Kind] += c.Count
		if c.Kind == "first" {
			kept[received{"refused", c.Status, c.Body}] = true
		}
	}
	failed := count["refused"] + count["none"]
	switch {
	case count["first"] > 1:
		return "", fmt.Errorf("%w: %d answers do not say that they are replays, so the event may have taken effect each time", errDuplicates, count["first"])
	case len(kept) > 1:
		return "", fmt.Errorf("%w: one event got %d different answers, which --json prints in full", errDuplicates, len(kept))
	case failed > 0:
		return "", fmt.Errorf("%d deliveries failed: the reason is in what came back, or in the endpoint's log", failed)
	case len(kept) == 0:
		return "", errors.New("another delivery of the event is in flight all the time: does its handler hang?")
	case count["first"] == 0:
		return "The endpoint behaves as it should: the event took effect earlier, and each delivery got the answer of that time.", nil
	}
	if count["replay"] == 0 {
		return "One answer, and no duplicate to compare it with: deliver at least twice.", nil
	}
	return fmt.Sprintf("The endpoint behaves as it should: one first answer, and %d replays of it.", count["replay"]), nil
}

// print returns the error of judge.
func (a answers) print(out io.Writer, id, kind string, asJSON bool) error {
	says, err := a.judge()
	if asJSON {
		if err != nil {
			says = err.Error()
		}
		report := map[string]any{"event_id": id, "ok": err == nil, "says": says, "answers": a}
		return cmp.Or(printJSON(out, json.RawMessage(canonjson.ASCII(report))), err) // in ASCII, as what show prints
	}
	lines := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintf(lines, "Event %s\n\nanswers\tkind\tstatus\tmilliseconds\tbody\n", strings.TrimSpace(id+" "+kind))
	for _, c := range a {
		body := printable([]byte(strings.Join(strings.Fields(c.Body), " ")))
		fmt.Fprintf(lines, "%d\t%s\t%d\t%.0f to %.0f\t%.200s\n", c.Count, c.Kind, c.Status, 1000*c.Fastest, 1000*c.Slowest, body)
	}
	if err == nil {
		fmt.Fprintf(lines, "\n%s\n", says)
	}
	return cmp.Or(lines.Flush(), err)
}
