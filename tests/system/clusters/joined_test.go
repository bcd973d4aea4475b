package clusters_test

import (
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// joinable lists the entry points that can run inside the caller's transaction.
var joinable = []string{"Do", "Do without a response", "DoValue", "DoBatch"}

// The caller ignores the error and tries to commit.
func testJoinedCallLoses(t *testing.T, c cluster) {
	nodes := interpolating(t, c.open(t))
	for _, name := range joinable {
		for behaviour, proceed := range afterConflict {
			t.Run(name+"/handler "+behaviour, func(t *testing.T) {
				event := name + " " + behaviour
				overtake(t, func(pause func()) {
					write := createOrder(event, "loser")
					err := nodes[0].Transaction(func(caller *gorm.DB) error {
						if err := increment(caller); err != nil {
							t.Error(err)
						}
						assertTransient(t, entryPoints[name](caller, event, "loser", func(tx *gorm.DB) error {
							pause()
							return proceed(nodes[0], tx, write)
						}).err)
						return nil
					})
					if err == nil {
						t.Error("the caller's transaction committed, want an error")
					}
				}, func() {
					requireNoError(t, viaDo(nodes[1], event, "winner", createOrder(event, "winner")).err)
					catchUp(t, nodes[0])
				})
				assertOrders(t, nodes, event, "winner")
			})
		}
	}
	assertOnAllNodes(t, nodes, "SELECT total FROM counters", 0)
}

// deliverAfterConflict calls Do in a transaction on node 0 that a commit on node 1 has rolled back, and then tries to
// commit, regardless of the result of Do.
func deliverAfterConflict(t *testing.T, nodes []*gorm.DB) (doErr, commitErr error) {
	t.Helper()
	caller := nodes[0].Begin()
	defer caller.Rollback()
	requireNoError(t, caller.Exec("UPDATE counters SET total = total + 100").Error)
	requireNoError(t, increment(nodes[1]))
	catchUp(t, nodes[0])
	doErr = viaDo(caller, "event", "loser", createOrder("event", "loser")).err
	return doErr, caller.Commit().Error
}

func testJoinedCallAfterConflict(t *testing.T, c cluster) {
	nodes := interpolating(t, c.open(t))
	for _, pool := range []string{"unchecked", "checked"} {
		doErr, commitErr := deliverAfterConflict(t, nodes)
		assertTransient(t, doErr)
		if commitErr == nil {
			t.Errorf("%s pool: the caller's transaction committed, want an error", pool)
		}
		requireNoError(t, viaDo(nodes[0], pool, "", createOrder(pool, "")).err)
	}
	assertOrders(t, nodes, "event")
	assertOnAllNodes(t, nodes, "SELECT total FROM counters", 2)
}

// A conflict can occur at any statement, even while the claim has temporarily changed the session's lock wait timeout.
func testJoinedDuplicates(t *testing.T, c cluster) {
	const events = 60
	nodes := interpolating(t, c.open(t))
	var commits atomic.Int32
	onEachNode(nodes, func(_ int, db *gorm.DB) {
		for i := 0; i < events; {
			event := fmt.Sprint("event ", i)
			err := db.Transaction(func(caller *gorm.DB) error {
				if err := increment(caller); err != nil {
					return err
				}
				return entryPoints[joinable[i%len(joinable)]](caller, event, "", createOrder(event, "")).err
			})
			if err == nil {
				commits.Add(1)
				i++
			} else if !idempotency.Transient(err) && !errors.Is(err, idempotency.ErrInFlight) {
				t.Errorf("got %v, want a transient error", err)
				return
			}
		}
	})
	assertOnAllNodes(t, nodes, "SELECT total FROM counters", commits.Load())
	assertOneOrderPerKey(t, nodes, events)
	for _, db := range nodes {
		assertSessionsUnchanged(t, db)
	}
}

func testJoinedCallsAreRejected(t *testing.T, c cluster) {
	nodes := c.open(t)
	assertRejected := func(err error) {
		t.Helper()
		if !errors.Is(err, idempotency.ErrUnsupported) || !strings.Contains(err.Error(), "multi-primary") {
			t.Errorf("got %v, want ErrUnsupported with the reason", err)
		}
	}

	// The first call on a pool sets savepoints before it detects the kind of cluster. The second sets none.
	for range 2 {
		doErr, commitErr := deliverAfterConflict(t, nodes)
		assertRejected(doErr)
		if commitErr == nil {
			t.Error("COMMIT succeeded after a conflict had rolled back the transaction, want an error")
		}
	}
	assertOnAllNodes(t, nodes, "SELECT total FROM counters", 2)

	requireNoError(t, nodes[0].Transaction(func(caller *gorm.DB) error {
		for _, name := range joinable {
			assertRejected(entryPoints[name](caller, "event", "", createOrder("event", "")).err)
		}
		return increment(caller)
	}))
	assertOnAllNodes(t, nodes, "SELECT total FROM counters", 3)
	assertOrders(t, nodes, "event")

	// Inside a standalone handler, the outer key proves that nothing was rolled back.
	requireNoError(t, viaDo(nodes[0], "outer", "", func(tx *gorm.DB) error {
		return viaDo(tx, "inner", "", createOrder("inner", "nested")).err
	}).err)
	assertOrders(t, nodes, "inner", "nested")
}
