package main

import (
	cryptorand "crypto/rand"
	"errors"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// hold claims an event on each client, after another event. It prints the events' IDs on one line,
// and commits when the standard input is closed.
func hold(clients []client, enter entryPoint) error {
	release := make(chan struct{})
	var claimed, committed sync.WaitGroup
	var ids []string
	for _, c := range clients {
		id := c.name + "-" + token
		ids = append(ids, id)
		claimed.Add(1)
		committed.Go(func() {
			_, err := enter(c, afterAnother(id), only(id, func(tx *gorm.DB, id string) error {
				err := recordEffect(tx, id)
				claimed.Done()
				<-release
				return err
			}))
			if err != nil {
				log.Fatal(err)
			}
		})
	}
	claimed.Wait()
	fmt.Fprintln(os.Stdout, strings.Join(ids, " "))
	_, err := io.Copy(io.Discard, os.Stdin)
	close(release)
	committed.Wait()
	return err
}

// redeliver delivers each event on each client concurrently, and prints the outcomes. Another event precedes it, so that
// a batch has more than one.
func redeliver(clients []client, enter entryPoint, ids []string) {
	var group sync.WaitGroup
	for _, id := range ids {
		for _, c := range clients {
			group.Go(func() {
				outcomes, err := enter(c, afterAnother(id), only(id, recordEffect))
				switch {
				case errors.Is(err, idempotency.ErrInFlight):
					fmt.Fprintln(os.Stdout, "in flight")
				case err != nil:
					log.Fatalf("event %s, delivered by client %s: %v", id, c.name, err) //nolint:gosec // the test passes the ID
				case outcomes[1].replayed:
					fmt.Fprintln(os.Stdout, "replayed")
				default:
					fmt.Fprintln(os.Stdout, "processed")
				}
			})
			if c.db.Name() == "mysql" {
				group.Wait() // Concurrent joined batches can deadlock on each other's gap locks.
			}
		}
	}
	group.Wait()
}

// afterAnother returns a new ID, followed by id.
func afterAnother(id string) []string { return []string{cryptorand.Text(), id} }

// only returns a handler that does nothing for other events than the wanted one.
func only(wanted string, handle handler) handler {
	return func(tx *gorm.DB, id string) error {
		if id != wanted {
			return nil
		}
		return handle(tx, id)
	}
}

// retrying returns an entry point that repeats a delivery after a temporary error, such as an event in flight.
func retrying(enter entryPoint) entryPoint {
	return func(c client, ids []string, handle handler) ([]outcome, error) {
		for {
			outcomes, err := enter(c, ids, handle)
			timedOut := c.db.Statement.Context.Err() != nil
			// The oldest releases have no Decide.
			isPermanent := errors.Is(err, idempotency.ErrDigestMismatch) || errors.Is(err, idempotency.ErrInvalidKey)
			if err == nil || timedOut || isPermanent {
				return outcomes, err
			}
			time.Sleep(5 * time.Millisecond) // A busy loop would take CPU time from the holder.
		}
	}
}

// race delivers 100 events, 4 at a time. Other processes deliver the same events concurrently.
func race(c client, enter entryPoint) error {
	for group := range 25 {
		var ids []string
		for i := range 4 {
			ids = append(ids, fmt.Sprint(group, "-", i))
		}
		if _, err := enter(c, ids, recordEffect); err != nil {
			return fmt.Errorf("events %q: %w", ids, err)
		}
	}
	return nil
}

// batches runs 50 transactions that each deliver 4 events in random order. Other processes do the same concurrently.
func batches(db *gorm.DB, seed string) error {
	var key [32]byte
	copy(key[:], seed)
	random := rand.New(rand.NewChaCha8(key)) //nolint:gosec // the order must be reproducible from the seed
	for batch := range 50 {
		err := idempotency.ErrInFlight
		for errors.Is(err, idempotency.ErrInFlight) {
			err = db.Transaction(func(tx *gorm.DB) error {
				for _, i := range random.Perm(4) {
					event := fmt.Sprint(batch, "-", i)
					if _, err := idempotency.Do(tx, "shop", event, nil, func(tx *gorm.DB) error {
						return recordEffect(tx, event)
					}); err != nil {
						return err
					}
				}
				return nil
			})
			if errors.Is(err, idempotency.ErrInFlight) {
				time.Sleep(5 * time.Millisecond) // A busy loop would take CPU time from the holder.
			}
		}
		if err != nil {
			return fmt.Errorf("batch %d: %w", batch, err)
		}
	}
	return nil
}
