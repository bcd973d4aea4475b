package main

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"time"

	"gorm.io/driver/postgres"

	"github.com/gorm-idempotency/idempotency"
)

// consumers is the number of consumer processes, and batchSize is the number of events per batch.
const (
	consumers = 4
	batchSize = 500
)

// queue measures how long several processes take to drain a queue. One batch in ten is delivered to two processes
// concurrently.
func (b *bench) queue() (*table, error) {
	batches := max(10, 25*b.keys/batchSize)
	title := fmt.Sprintf("%s events in batches of %d, for %d processes", thousands(batches*batchSize), batchSize, consumers)
	t := &table{Title: title, Columns: []string{"seconds", "events per second"}}
	return t, b.forEachSetting([]setting{{connections: 1}}, func(d *database, _ *clients, _ setting) error {
		began := time.Now()
		processes := make([]*exec.Cmd, consumers)
		for i := range processes {
			args := []string{"consume", d.dsn, strconv.Itoa(i), strconv.Itoa(batches)}
			processes[i] = exec.CommandContext(context.Background(), os.Args[0], args...) //nolint:gosec // It runs this program.
			processes[i].Stderr = os.Stderr
			if err := processes[i].Start(); err != nil {
				return err
			}
		}
		var failed error
		for _, process := range processes {
			failed = errors.Join(failed, process.Wait())
		}
		d.placed += batches * batchSize
		took := milliseconds(began) / 1000
		t.add("10% delivered twice", exactly(took), exactly(float64(batches*batchSize)/took))
		return failed
	})
}

// consume runs one consumer process.
func consume(dsn, indexArg, batchesArg string) error {
	index, err := strconv.Atoi(indexArg)
	if err != nil {
		return err
	}
	batches, err := strconv.Atoi(batchesArg)
	if err != nil {
		return err
	}
	db, err := openGORM(postgres.Open(dsn), 1)
	if err != nil {
		return err
	}
	for batch := range batches {
		assigned := batch%consumers == index
		duplicate := batch%10 == 0 && (batch+1)%consumers == index
		if !assigned && !duplicate {
			continue
		}
		events := make([]idempotency.Event, batchSize)
		for i := range events {
			// The IDs are as random as real ones.
			sum := sha256.Sum256(strconv.AppendInt(nil, int64(batch*batchSize+i), 10))
			events[i] = idempotency.Event{ID: fmt.Sprintf("evt_%x", sum[:12]), Body: payload}
		}
		if _, err := idempotency.DoBatch(db, source, events, placeOrders, idempotency.WithWait(time.Minute)); err != nil {
			return err
		}
	}
	return nil
}
