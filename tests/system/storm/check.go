//go:build unix

package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
	"gorm.io/gorm"
)

// invariants are queries that must return no rows. Each row names an event.
var invariants = map[string]string{
	"the key and the handler's writes were not committed in one transaction": `
		SELECT event FROM (
			SELECT event, tx, 1 AS c, 0 AS o, 0 AS p, 0 AS s FROM claims UNION ALL SELECT event, tx, 0, 1, 0, 0 FROM orders
			UNION ALL SELECT event, tx, 0, 0, 1, 0 FROM payments UNION ALL SELECT event, tx, 0, 0, 0, 1 FROM shipments
		) AS written WHERE event NOT LIKE 'ordered%'
		GROUP BY event, tx HAVING sum(o) <> sum(c) OR sum(p) <> sum(c) OR sum(s) <> sum(c)`,
	"processed more than once": `
		SELECT event FROM claims WHERE event LIKE 'lasting%' GROUP BY event HAVING count(*) > 1`,
	"reprocessed before its key expired": `
		SELECT event FROM (SELECT event, at, lag(claimed_at) OVER (PARTITION BY event ORDER BY claimed_at) AS earlier FROM claims) AS claim
		WHERE at < earlier + ` + fmt.Sprint((shortRetention - maxJump).Seconds()),
	"the handler's writes exist, but the key is missing": `
		SELECT event FROM claims WHERE event LIKE 'lasting%' EXCEPT SELECT event_id FROM final_keys`,
	"the key exists, but the handler's writes are missing": `
		SELECT event_id FROM final_keys EXCEPT SELECT event FROM orders EXCEPT SELECT event FROM updates`,
	"the update was applied twice, or its key is missing": `
		SELECT event FROM updates GROUP BY event HAVING count(*) > 1
		UNION SELECT event FROM (SELECT event FROM updates EXCEPT SELECT event_id FROM final_keys) AS keyless`,
	"the account totals do not match the number of orders": `
		SELECT 'all events' WHERE (SELECT sum(total) FROM accounts) <> (SELECT 2 * count(*) FROM orders)`,
}

// losses are queries that must return no rows, unless the server is allowed to lose commits.
var losses = map[string]string{
	"delivered but never processed": `
		SELECT event FROM calls EXCEPT SELECT event FROM orders`,
	"no committed order matches the payload and response of a successful delivery": `
		SELECT event FROM calls WHERE outcome IN ('executed', 'replayed')
		AND NOT EXISTS (SELECT 1 FROM orders WHERE (event, body, token) = (calls.event, calls.body, calls.token))`,
}

// check looks for violations after all workers have exited. It does not use the library.
func (s *storm) check(ctx context.Context) error {
	type row struct{ Event, Outcome, Body, Token string }
	calls := map[row]bool{}
	for _, e := range s.events {
		for _, c := range e.calls {
			calls[row{Event: e.name, Outcome: c.outcome, Body: c.body, Token: c.response}] = true
		}
		keyIsPermanent := !s.asyncCommit && strings.HasPrefix(e.name, longLived)
		if keyIsPermanent && !porcupine.CheckOperations(model, e.operations()) {
			s.violated("%s: the responses are not linearizable: %+v", e.name, e.operations())
		}
	}
	s.db.SetMaxIdleConns(0) // Faults may have broken the idle connections.
	db := s.orm.WithContext(ctx)
	if err := db.Table("calls").CreateInBatches(slices.Collect(maps.Keys(calls)), 1000).Error; err != nil {
		return err
	}
	// The table may be distributed, so the checks use a copy.
	if err := db.Exec(s.database.copyWithoutLocks + `CREATE TABLE final_keys AS SELECT event_id FROM idempotency_keys`).Error; err != nil {
		return err
	}
	lost, lossesErr := find(db, losses)
	s.lost = len(lost)
	if s.asyncCommit {
		lost = nil
	}
	violations, invariantsErr := find(db, invariants)
	for _, violation := range append(lost, violations...) {
		s.violated("%s", violation)
	}
	if s.asyncCommit {
		return errors.Join(lossesErr, invariantsErr)
	}
	return errors.Join(lossesErr, invariantsErr, s.checkOrder(db), s.checkUnrelated(db))
}

// find runs the queries and returns a description of each row.
func find(db *gorm.DB, queries map[string]string) (found []string, err error) {
	for problem, query := range queries {
		var events []string
		if err := db.Raw(query).Scan(&events).Error; err != nil {
			return nil, fmt.Errorf("run the check %q: %w", problem, err)
		}
		for _, event := range events {
			found = append(found, event+": "+problem)
		}
	}
	return found, nil
}

// operations converts the event's deliveries for porcupine. Porcupine searches through orderings, so only deliveries
// that can affect the result are included. Failed deliveries are omitted, because they changed nothing. A delivery with
// an unknown outcome may commit at any later time, so the earliest represents all of them. A key stays claimed, so the
// first of several identical responses represents the rest.
func (e *event) operations() []porcupine.Operation {
	calls := slices.DeleteFunc(slices.Clone(e.calls), func(c call) bool { return c.outcome == failed })
	for i := range calls {
		if calls[i].outcome == unknown {
			calls[i].ended = math.MaxInt64
		}
	}
	slices.SortFunc(calls, func(a, b call) int { return cmp.Or(cmp.Compare(a.ended, b.ended), cmp.Compare(a.began, b.began)) })
	var operations []porcupine.Operation
	seen := map[call]bool{}
	for i, c := range calls {
		kind := call{body: c.body, outcome: c.outcome, response: c.response}
		if c.outcome == executed || !seen[kind] {
			operations = append(operations, porcupine.Operation{ClientId: i, Input: c, Output: c, Call: int64(c.began), Return: int64(c.ended)})
		}
		seen[kind] = true
	}
	return operations
}

// keyState is the body that claimed a key, and the key's response. The response is empty until a sender has seen it.
type keyState struct{ body, response string }

// model specifies how a delivery may change a key, and which outcomes it may receive.
var model = (&porcupine.NondeterministicModel{
	Init: func() []any { return []any{keyState{}} },
	Step: func(state, _, output any) []any {
		key := state.(keyState)
		c := output.(call)
		free := key == keyState{}
		sameBody := key.body == c.body
		sameResponse := key.response == "" || key.response == c.response
		switch {
		case c.outcome == executed && free, c.outcome == replayed && sameBody && sameResponse:
			return []any{keyState{body: c.body, response: c.response}}
		case c.outcome == rejected && !free && !sameBody:
			return []any{key}
		case c.outcome == unknown && free:
			return []any{key, keyState{body: c.body}}
		case c.outcome == unknown:
			return []any{key}
		}
		return nil
	},
}).ToModel()

var errViolated = errors.New("the stress test failed: see the VIOLATION lines above")

// report prints the results of the run.
func (s *storm) report() error {
	outcomes := map[string]int{}
	byPattern := map[string]int{}
	times := []time.Duration{}
	for _, e := range s.events {
		for _, c := range e.calls {
			outcomes[c.outcome]++
			if c.outcome == executed {
				byPattern[c.pattern]++
				times = append(times, c.ended)
			}
		}
	}
	slices.Sort(times)
	var longestGap time.Duration
	for i := 1; i < len(times); i++ {
		longestGap = max(longestGap, times[i]-times[i-1])
	}
	printCounts("Faults", s.faults)
	printCounts("Deliveries by outcome", outcomes)
	printCounts("Executed deliveries by write pattern", byPattern)
	fmt.Println()
	fmt.Println("Events:", len(s.events))
	fmt.Println("Events in ordered batches:", len(s.ordered))
	fmt.Println("Writes by unrelated requests:", len(s.acknowledged))
	fmt.Println("Longest gap between executed deliveries:", longestGap.Round(time.Millisecond))
	return s.verdict()
}

// verdict prints the number of violations, and returns errViolated if there are any.
func (s *storm) verdict() error {
	fmt.Println("Violations:", len(s.violations))
	if len(s.violations) > 0 {
		return errViolated
	}
	return nil
}

// printCounts prints a section of the report: the counts sorted by name, and their total.
func printCounts(title string, counts map[string]int) {
	fmt.Printf("\n%s:\n", title)
	total := 0
	for _, name := range slices.Sorted(maps.Keys(counts)) {
		total += counts[name]
		fmt.Printf("%9d  %s\n", counts[name], name)
	}
	fmt.Printf("%9d  total\n", total)
}
