//go:build unix

package main

import (
	"errors"
	"regexp"
	"slices"
	"testing"
	"time"
)

// The checker finds each planted bug within ten runs, and reports it as the expected violation. The runs have no
// poison event, which keeps them short.
func TestPlantedInboxBugsAreFound(t *testing.T) {
	violations := map[string]string{
		"other connection":           `got [2-9] purchases`, // The handler's write is outside its transaction.
		"outbox on other connection": `was rolled back`,     // So is its outbox message.
		"key per attempt":            `got [2-9] charges`,   // The bank cannot recognize a retry.
	}
	for bug, violation := range violations {
		t.Run(bug, func(t *testing.T) {
			const runs = 10
			for seed := range runs {
				s := &inboxStorm{storm: &storm{database: onPostgres, seed: uint64(seed + 1), bug: bug}, drainTimeout: longDrainTimeout}
				length := time.Duration(2+seed) * time.Second // A busy machine completes few deliveries.
				if err := s.run(t.Context(), length); err != nil && !errors.Is(err, errViolated) {
					t.Fatal(err)
				}
				if slices.ContainsFunc(s.violations, regexp.MustCompile(violation).MatchString) {
					return
				}
			}
			t.Errorf("the bug was not detected in %d runs", runs)
		})
	}
}

// Without a planted bug, the same brief run has no violation. Mutants use this test to plant bugs in package inbox.
func TestInboxUnderFaults(t *testing.T) {
	s := &inboxStorm{storm: &storm{database: onPostgres, seed: 1}}
	s.drainTimeout = 90 * time.Second // The checker must report a lost message before the timeout of tests/mutants.
	if err := s.run(t.Context(), 9*time.Second); err != nil {
		t.Fatal(err)
	}
}
