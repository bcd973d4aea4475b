package main

import (
	"fmt"
	"os"
)

// deliverBatch delivers events whose payload is their ID, and prints when each was claimed.
func deliverBatch(c client, prefix string) error {
	ids := []string{prefix + "batch 2", prefix + "batch 1", prefix + `batch 事件 {"a", 'b'} \`}
	claimed, err := doBatch(c, "queue", ids)
	if err != nil {
		return err
	}
	for i, id := range ids {
		fmt.Fprintf(os.Stdout, "%q: %s\n", id, claimed[i])
	}
	return nil
}
