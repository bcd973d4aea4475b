//go:build unix

package main

import (
	"fmt"
	"strings"
)

// A worker reports to the checker with lines of the form "kind<TAB>value".
const (
	orderedReport      = "ordered"
	acknowledgedReport = "acknowledged"
	violationReport    = "violation"
)

func sendReport(kind, value string) { fmt.Printf("%s\t%s\n", kind, value) }

// receive handles a line of a worker's output. Anything but a report names a fault.
func (s *storm) receive(line string) {
	switch kind, value, _ := strings.Cut(line, "\t"); kind {
	case orderedReport:
		s.mu.Lock()
		defer s.mu.Unlock()
		s.ordered = append(s.ordered, value)
	case acknowledgedReport:
		s.mu.Lock()
		defer s.mu.Unlock()
		s.acknowledged = append(s.acknowledged, value)
	case violationReport:
		s.violated("%s", value)
	default:
		s.count(line)
	}
}

func setOf(values []string) map[string]bool {
	set := make(map[string]bool, len(values))
	for _, value := range values {
		set[value] = true
	}
	return set
}
