package delivery

import (
	"context"
	"errors"
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// mayHaveLost reports whether a transaction that held keys may have failed because another node committed one of them.
//
// The error does not show this: a handler may replace it, or fail only because it sees the winner's writes. An unknown
// outcome is excluded because the row might be the transaction's own.
func mayHaveLost(ctx context.Context, result Result) bool {
	return result.Outcome == Failed && ctx.Err() == nil && !errors.Is(result.Err, store.ErrOutcomeUnknown)
}

// clusterReaderOf returns nil unless other nodes can claim the keys that beginner's transactions hold.
func clusterReaderOf(beginner store.Beginner) store.ClusterReader {
	if reader, ok := beginner.(store.ClusterReader); ok && reader.CanReadCluster() {
		return reader
	}
	return nil
}

// findOnAnyNode looks for a row that may not have reached this node yet. Without other writers, it returns NotFound
// immediately.
func (d *Delivery) findOnAnyNode(ctx context.Context) Result {
	reader := clusterReaderOf(d.Beginner)
	if reader == nil {
		return notFound()
	}
	return d.resultOfLookup(reader.FindInCluster(ctx, d.Key))
}

// dropLostKeys removes the keys that another node has committed from a failed attempt, and sets their results.
func (a *attempt) dropLostKeys(beginner store.Beginner) {
	b := a.batch
	reader := clusterReaderOf(beginner)
	if reader == nil {
		return
	}
	sorted, lookups := b.sortKeys(a.keys)
	states, err := reader.FindBatchInCluster(b.ctx, b.Source, lookups)
	if err != nil {
		return // The attempt's own error decides how the batch continues.
	}
	lost := make(map[*batchKey]bool)
	for i, key := range sorted {
		if states[i].Status == store.Stored && states[i].Row.Complete {
			lost[key] = true
			b.setDuplicateResults(b.storeKey(key), key.events, states[i].Row)
		}
	}
	all := slices.Clone(a.keys)
	a.keys = slices.DeleteFunc(a.keys, func(key *batchKey) bool { return lost[key] })
	a.dropKeysAfterBlocked(all)
	a.lostKeys = len(lost) > 0
}
