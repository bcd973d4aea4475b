//go:build unix

package main

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/gorm-idempotency/idempotency/inbox"
)

const (
	// payoutSources is the number of sources that call the hanging bank. It exceeds a process's external workers.
	payoutSources = 20
	// busySources is the number of those that have a backlog. If all had one, the charges would rarely get a worker,
	// and would stop the senders.
	busySources = 3
	// minHungCalls is the number of external workers, without the last of each process, which may be kept free.
	minHungCalls = 15 * inboxProcesses
	// payoutsPerRound is enough to occupy the external workers of all processes.
	payoutsPerRound = payoutSources * inboxProcesses
	// isolatedEvents is the number of events that checkIsolation sends to each of Handle and Webhook.
	isolatedEvents = 10
)

func payoutSource(number int) string { return fmt.Sprint("payout-", number) }

// hangingBank is a second bank. Until it recovers, it keeps each request waiting until the caller gives up.
type hangingBank struct {
	*bank

	recovered atomic.Bool
	// hungCalls counts the requests that it has kept waiting.
	hungCalls atomic.Int64
}

// ServeHTTP always responds to a message that has used its failingAttempts, so that it does not become a dead letter.
func (b *hangingBank) ServeHTTP(response http.ResponseWriter, request *http.Request) {
	attempt, _ := strconv.Atoi(request.URL.Query().Get("attempt"))
	responds := b.recovered.Load() || attempt > failingAttempts
	if responds {
		b.bank.ServeHTTP(response, request)
		return
	}
	b.hungCalls.Add(1)
	_, _ = io.Copy(io.Discard, request.Body) // The server detects a disconnect only after the body has been read.
	<-request.Context().Done()
}

// addPayouts adds enough messages for the hanging bank to occupy the external workers for the given time.
func (s *inboxStorm) addPayouts(ctx context.Context, length time.Duration) error {
	rounds := 1 + int(length/(failingAttempts*attemptTimeout))
	for number := range rounds * payoutsPerRound {
		id := fmt.Sprint("payout_", number)
		source := payoutSource(number % busySources)
		if isFirstRound := number < payoutsPerRound; isFirstRound {
			source = payoutSource(number % payoutSources)
		}
		if err := s.inbox.Add(s.orm.WithContext(ctx), inbox.Message{Source: source, ID: id, Body: []byte(id)}); err != nil {
			return err
		}
		s.payouts = append(s.payouts, id)
	}
	return nil
}

// checkIsolation verifies that Handle and Webhook messages are processed while the payouts hang, and then shuts the
// workers down. Their attempts never time out, so the result does not depend on the machine's speed. A crash would
// leave its messages reserved, so no faults are injected.
func (s *inboxStorm) checkIsolation(ctx context.Context, bankURLs ...string) error {
	s.faultsStopped.Store(true)
	defer s.faultsStopped.Store(false)
	stopWorkers := s.startWorkers(ctx, patientWorkerCommand, bankURLs...)
	defer stopWorkers()

	callsHang := func(context.Context) bool { return s.hangingBank.hungCalls.Load() >= minHungCalls }
	if !await(ctx, recoveryTimeout, callsHang) {
		s.violated("got %d concurrent external calls, want at least %d", s.hangingBank.hungCalls.Load(), minHungCalls)
	}
	random := rand.New(rand.NewPCG(s.seed, inboxSenders))
	for range isolatedEvents {
		s.deliverNext(ctx, random)
		id, _ := s.nextEvent() // These events cannot fill the backlog.
		add := func() error { return s.inbox.Add(s.orm.WithContext(ctx), inbox.Message{Source: orderSource, ID: id}) }
		if err := withRetry(add); err != nil {
			return err
		}
	}
	if !await(ctx, recoveryTimeout, s.areEventsProcessed) {
		s.violated("Handle and Webhook messages were not processed while %d external calls hung", s.hangingBank.hungCalls.Load())
		return errViolated
	}
	fmt.Println("Calls that hung while the first events were processed:", s.hangingBank.hungCalls.Load())
	return nil
}

func (s *inboxStorm) areEventsProcessed(ctx context.Context) bool {
	const pending = `SELECT count(*) FROM idempotency_keys_inbox
		WHERE run_at IS NOT NULL AND event_id <> '` + poisonEvent + `' AND source IN ('` + eventSource + `', '` + orderSource + `')`
	return s.areAllZero(ctx, []string{pending})
}

// checkHandover verifies that the workers of checkIsolation have released their messages, and that no cancelled call
// has used an attempt.
func (s *inboxStorm) checkHandover(ctx context.Context) error {
	var rows []struct {
		Source, EventID, LastError string
		Attempts                   int
		Running                    bool
	}
	err := s.orm.WithContext(ctx).Raw(`SELECT source, event_id, last_error, attempts, running FROM idempotency_keys_inbox
		WHERE running OR (source LIKE 'payout-%' AND attempts > 0)`).Scan(&rows).Error
	if len(rows) > 0 {
		s.violated("%d messages are still reserved or have lost an attempt after a shutdown: %+v", len(rows), rows)
		return errViolated
	}
	return err
}

// recoverBank ends the hang once the events have been processed, which must not depend on it.
func (s *inboxStorm) recoverBank(ctx context.Context) {
	if !await(ctx, s.drainTimeout, s.areEventsProcessed) {
		s.violated("Handle and Webhook messages were not processed before the hanging bank recovered")
	}
	s.hangingBank.recovered.Store(true)
}

// checkPayouts compares the receipts with the keys and the hanging bank's charges. It does not use the library.
func (s *inboxStorm) checkPayouts(receipts, keys map[string][]string) {
	for _, id := range s.payouts {
		charges := s.hangingBank.charges[id]
		switch {
		case len(charges) != 1:
			s.violated("%s: got %d charges, want 1: %+v", id, len(charges), charges)
		case !slices.Equal(receipts[id], []string{id}):
			s.violated("%s: got the receipts %q, want one with its ID", id, receipts[id])
		case len(keys[id]) != 1:
			s.violated("%s: got keys for the sources %q, want one", id, keys[id])
		}
	}
}
