package main

import (
	"fmt"
	"os"
	"time"

	"gorm.io/gorm"
)

// queue is the source of the events that an entryPoint delivers.
const queue = "queue"

// entryPoint delivers events whose payload is their ID, and returns an outcome for each.
type entryPoint func(c client, ids []string, handle handler) ([]outcome, error)

type handler func(tx *gorm.DB, id string) error

type outcome struct {
	replayed  bool
	claimedAt time.Time
}

var entryPoints = map[string]entryPoint{"single": doEach, "batch": doBatch}

// doEach is the entryPoint that calls Do for each event.
func doEach(c client, ids []string, handle handler) (outcomes []outcome, err error) {
	for _, id := range ids {
		result, err := c.do(queue, id, id, func(tx *gorm.DB) error { return handle(tx, id) })
		if err != nil {
			return nil, err
		}
		outcomes = append(outcomes, outcome{replayed: result.Replayed, claimedAt: result.ClaimedAt})
	}
	return outcomes, nil
}

// deliverBatch delivers a batch, and prints when each event was claimed.
func deliverBatch(c client, prefix string) error {
	ids := []string{prefix + "batch 2", prefix + "batch 1", prefix + `batch 事件 {"a", 'b'} \`}
	outcomes, err := doBatch(c, ids, recordEffect)
	if err != nil {
		return err
	}
	for i, id := range ids {
		fmt.Fprintf(os.Stdout, "%q: %s\n", id, outcomes[i].claimedAt)
	}
	return nil
}
