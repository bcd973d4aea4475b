//go:build unix

package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
)

// check looks for violations after all workers have exited and the bank has stopped.
func (s *inboxStorm) check(ctx context.Context) error {
	s.db.SetMaxIdleConns(0) // Faults may have broken the idle connections.
	db := s.orm.WithContext(ctx)
	return errors.Join(s.checkEvents(db), s.checkOrdering(db), s.checkInboxTable(db), s.checkDeadLetters(ctx))
}

// checkEvents compares the application's tables with the keys and the bank's charges. It does not use the library.
func (s *inboxStorm) checkEvents(db *gorm.DB) error {
	purchases, purchasesErr := valuesByEvent(db, `SELECT event, token AS value FROM purchases`)
	receipts, receiptsErr := valuesByEvent(db, `SELECT event, token AS value FROM receipts`)
	keys, keysErr := valuesByEvent(db, `SELECT event_id AS event, source AS value FROM idempotency_keys`)
	var total int
	totalErr := db.Raw(`SELECT sum(total) FROM accounts`).Row().Scan(&total)
	if err := errors.Join(purchasesErr, receiptsErr, keysErr, totalErr); err != nil {
		return err
	}

	for _, id := range s.healthy {
		charges := s.bank.charges[id]
		switch {
		case len(purchases[id]) != 1:
			s.violated("%s: got %d purchases, want 1", id, len(purchases[id]))
		case len(charges) != 1:
			s.violated("%s: got %d charges, want 1: %+v", id, len(charges), charges)
		case charges[0].Token != purchases[id][0]:
			s.violated("%s: the charge belongs to a run of the handler that was rolled back", id)
		case !slices.Equal(receipts[id], purchases[id]):
			s.violated("%s: got the receipts %q, want %q", id, receipts[id], purchases[id])
		case len(keys[id]) != 2:
			s.violated("%s: got keys for the sources %q, want one for the event and one for its charge", id, keys[id])
		}
	}
	for _, id := range s.poison {
		if len(purchases[id])+len(s.bank.charges[id])+len(receipts[id])+len(keys[id]) > 0 {
			s.violated("%s: the poison event has a purchase, a charge, a receipt or a key", id)
		}
	}
	s.checkPayouts(receipts, keys)
	for _, r := range slices.Concat(s.bank.conflicts, s.hangingBank.conflicts) {
		s.violated("%s: the bank got two different requests with the key %q", r.Event, r.Key)
	}
	if total != len(s.healthy) {
		s.violated("got an account total of %d, want one for each of the %d healthy events", total, len(s.healthy))
	}
	return nil
}

func valuesByEvent(db *gorm.DB, query string) (map[string][]string, error) {
	var rows []struct{ Event, Value string }
	if err := db.Raw(query).Scan(&rows).Error; err != nil {
		return nil, err
	}
	values := map[string][]string{}
	for _, row := range rows {
		values[row.Event] = append(values[row.Event], row.Value)
	}
	return values, nil
}

// checkInboxTable verifies that only the poison events' dead letters are left. It does not use the library.
func (s *inboxStorm) checkInboxTable(db *gorm.DB) error {
	var rows []struct {
		Source, EventID, LastError string
		Attempts, Pauses           int
		IsDead                     bool
	}
	err := db.Raw(`SELECT source, event_id, last_error, attempts, pauses, run_at IS NULL AS is_dead FROM idempotency_keys_inbox`).Scan(&rows).Error
	for _, row := range rows {
		switch {
		case !row.IsDead:
			s.violated("%s: a message is still pending: %+v", row.EventID, row)
		case !slices.Contains(s.poison, row.EventID):
			s.violated("%s: a healthy event has a dead letter: %+v", row.EventID, row)
		}
	}
	return err
}

// checkDeadLetters verifies what the library reports to an operator.
func (s *inboxStorm) checkDeadLetters(ctx context.Context) error {
	stats, err := s.inbox.Stats(ctx)
	if err != nil {
		return err
	}
	if want := (inbox.Stats{Dead: int64(len(s.poison))}); stats != want {
		s.violated("got the statistics %+v, want %+v", stats, want)
	}
	for _, id := range s.poison {
		letters, err := s.inbox.DeadLetters(ctx, inbox.Filter{Source: eventSource, ID: id}, 10)
		if err != nil {
			return err
		}
		if len(letters) != 1 {
			s.violated("%s: got %d dead letters, want 1", id, len(letters))
			continue
		}
		letter := letters[0]
		fmt.Printf("Dead letter: %s after %d attempts: %s\n", id, letter.Attempts, letter.LastError)
		if want := stripePayload(id, 0); !bytes.Equal(letter.Body, want) {
			s.violated("%s: the dead letter has the payload %q, want %q", id, letter.Body, want)
		}
		if letter.LastError == "" || letter.Attempts != maxAttempts {
			s.violated("%s: the dead letter has the error %q after %d attempts, want an error after %d", id, letter.LastError, letter.Attempts, maxAttempts)
		}
	}
	return nil
}

// report prints the results of the run.
func (s *inboxStorm) report() error {
	runs := s.faults[completeRun]
	delete(s.faults, completeRun)
	printCounts("Faults", s.faults)
	printCounts("Deliveries by response", s.responses)
	fmt.Println()
	fmt.Println("Healthy events:", len(s.healthy))
	fmt.Println("Events charged before the faults stopped:", s.chargedUnderFaults)
	fmt.Println("Runs of handlers that made their writes:", runs)
	fmt.Println("Requests to the bank:", s.bank.requests)
	fmt.Println("Charges:", len(s.bank.byKey))
	fmt.Println("Failures of the bank after charging:", s.bank.failures)
	fmt.Println("Payouts:", len(s.payouts))
	fmt.Println("Calls that hung:", s.hangingBank.hungCalls.Load())
	fmt.Println("Messages with an ordering key:", s.orderedMessages)
	fmt.Println("Runs of their handlers:", len(s.observer.runs))
	fmt.Println("Timely runs among those:", s.timelyRuns)
	fmt.Println("Ordered calls that returned no function:", s.notices)
	fmt.Println("Time to empty the inbox:", s.drainTime.Round(time.Second))
	return s.verdict()
}
