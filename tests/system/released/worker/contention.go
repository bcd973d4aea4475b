package main

import (
	"errors"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"sync"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// hold claims an event on each client, prints "claimed", and commits when the standard input is closed.
func hold(clients []client) error {
	release := make(chan struct{})
	var group sync.WaitGroup
	for _, c := range clients {
		group.Go(func() {
			_, err := c.do("shop", c.name, "", func(*gorm.DB) error {
				fmt.Fprintln(os.Stdout, "claimed")
				<-release
				return nil
			})
			if err != nil {
				log.Fatal(err)
			}
		})
	}
	_, err := io.Copy(io.Discard, os.Stdin)
	close(release)
	group.Wait()
	return err
}

// try delivers the events that hold claims on each client, and prints the outcomes.
func try(clients []client) error {
	for _, holder := range clients {
		for _, c := range clients {
			result, err := c.do("shop", holder.name, "", func(*gorm.DB) error { return errors.New("the handler ran") })
			switch {
			case errors.Is(err, idempotency.ErrInFlight):
				fmt.Fprintln(os.Stdout, "in flight")
			case err != nil:
				return fmt.Errorf("event claimed by client %s, delivered by client %s: %w", holder.name, c.name, err)
			case result.Replayed:
				fmt.Fprintln(os.Stdout, "replayed")
			}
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
