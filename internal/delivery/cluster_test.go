package delivery_test

import (
	"context"
	"errors"
	"slices"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// memoryNode is a memoryStore in a cluster. It implements store.ClusterReader.
type memoryNode struct {
	*memoryStore

	// remote has the rows that other nodes have committed, and that this one has not applied yet.
	remote map[string]store.Row

	onlyWriter bool
	lookupErr  error
	lookups    int
}

// newLaggingNode returns a node on which the given events look new, although another node has processed them.
func newLaggingNode(ids ...string) *memoryNode {
	n := &memoryNode{memoryStore: newMemoryStore(), remote: make(map[string]store.Row)}
	for _, id := range ids {
		n.remote[id] = store.Row{Digest: []byte("a"), Response: store.Response{Status: 202}, Complete: true}
	}
	return n
}

func (n *memoryNode) CanReadCluster() bool { return !n.onlyWriter }

func (n *memoryNode) FindInCluster(_ context.Context, key store.Key) (*store.Row, error) {
	n.lookups++
	row, found := n.remote[key.EventID]
	if !found || n.lookupErr != nil {
		return nil, n.lookupErr
	}
	return &row, nil
}

func (n *memoryNode) FindBatchInCluster(_ context.Context, _ string, keys []store.BatchKey) ([]store.KeyState, error) {
	states := make([]store.KeyState, len(keys))
	for i, key := range keys {
		if row, found := n.remote[key.EventID]; found {
			states[i] = store.StoredAs(row)
		}
	}
	return states, n.lookupErr
}

func (n *memoryNode) newDelivery(h handler) *delivery.Delivery {
	d := (&process{db: n.memoryStore}).newDelivery(h, 0)
	d.Beginner = n
	return d
}

func TestLoserOfAConflictIsReplayed(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		for _, h := range []handler{succeeds, {payload: "a", err: errDeadlock}, {payload: "a", err: errHandler}} {
			node := newLaggingNode(eventID)
			node.failFirst(1, "commit", errDeadlock)
			d := node.newDelivery(h)
			requireResult(t, d.Run(t.Context()), delivery.Replayed, nil)
			if got := d.Response(); got.Status != 202 || got.Header != nil || got.Body != nil {
				t.Errorf("got the response %+v, want only the winner's status", got)
			}
			node.requireEffects(t)
		}
		different := handler{payload: "b", err: errDeadlock}
		requireResult(t, newLaggingNode(eventID).newDelivery(different).Run(t.Context()), delivery.Mismatch, errMismatch)
	})
}

func TestFailureWithoutAKnownWinnerIsReturned(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		unreachable := newLaggingNode(eventID)
		unreachable.lookupErr = errLostConnection
		single := newLaggingNode(eventID)
		single.onlyWriter = true
		for name, test := range map[string]struct {
			node    *memoryNode
			err     error
			lookups int
		}{
			"no winner":       {node: newLaggingNode(), err: errDeadlock, lookups: 1},
			"lookup fails":    {node: unreachable, err: errDeadlock, lookups: 1},
			"single server":   {node: single, err: errDeadlock, lookups: 0},
			"outcome unknown": {node: newLaggingNode(eventID), err: store.ErrOutcomeUnknown, lookups: 0},
		} {
			test.node.failFirst(1, "commit", test.err)
			requireResult(t, test.node.newDelivery(succeeds).Run(t.Context()), delivery.Failed, test.err)
			if test.node.lookups != test.lookups || test.node.begun != 1 {
				t.Errorf("%s: got %d lookups and %d transactions, want %d and 1", name, test.node.lookups, test.node.begun, test.lookups)
			}
		}
	})
}

func TestBeforeIsSkippedIfAnotherNodeHasTheKey(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		d := newLaggingNode(eventID).newDelivery(succeeds)
		d.Before = func(ctx context.Context) (context.Context, error) { return ctx, errors.New("Before was called") }
		requireResult(t, d.Run(t.Context()), delivery.Replayed, nil)
	})
}

// nodeConsumer is a consumer whose transactions run on a memoryNode.
type nodeConsumer struct {
	*consumer

	node *memoryNode
}

func (c nodeConsumer) NewScope(events []int) delivery.Scope {
	return nodeScope{Scope: c.consumer.NewScope(events), node: c.node}
}

type nodeScope struct {
	delivery.Scope

	node *memoryNode
}

func (s nodeScope) Run(transact func(store.Beginner) delivery.Result) delivery.Result {
	return transact(s.node)
}

func TestBatchContinuesWithoutTheKeysThatItLost(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		ids := []string{"c", "b", "a", "b"}
		for _, lost := range [][]string{{"b"}, {"a", "b", "c"}} {
			node := newLaggingNode(lost...)
			node.failFirst(1, "commit", errDeadlock)
			c := newConsumer(node.memoryStore, ids...)
			c.batch.Handler = nodeConsumer{consumer: c, node: node}
			c.batch.Wait = 0
			c.batch.Run(t.Context())

			var outcomes []delivery.Outcome
			var effects []string
			for _, id := range ids {
				if slices.Contains(lost, id) {
					outcomes = append(outcomes, delivery.Replayed)
				} else {
					outcomes = append(outcomes, delivery.Executed)
					effects = append(effects, id)
				}
			}
			c.requireOutcomes(t, outcomes...)
			node.requireEffects(t, effects...)
		}
	})
}

// On Galera, any statement can find that another node has rolled the caller's transaction back.
func TestJoinedBatchOfDuplicatesReportsALostTransaction(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		db := newMemoryStore()
		db.rows["a"] = store.Row{Digest: []byte("a"), Complete: true}
		db.failFirst(1, "rollback", errDeadlock)
		c := newConsumer(db, "a")
		c.joined = true
		c.batch.Run(t.Context())
		requireResult(t, c.result(0), delivery.Failed, errDeadlock)
	})
}
