package clusters_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
)

// contenders returns a pool with the default DSN for each node. The last one has a wrapped driver.
func contenders(t *testing.T, nodes []*gorm.DB) []*gorm.DB {
	t.Helper()
	return []*gorm.DB{nodes[0], nodes[1], new(wire).connect(t, dsnOf(nodes[2]), wrappedPool)}
}

// untilCommitted repeats attempt while it loses conflicts.
func untilCommitted(t *testing.T, attempt func() error) {
	t.Helper()
	err := attempt()
	for idempotency.Transient(err) || errors.Is(err, idempotency.ErrInFlight) {
		err = attempt()
	}
	if err != nil {
		t.Error(err)
	}
}

// assertWrittenAround checks that exactly count calls of writeAround have committed, each as a whole.
func assertWrittenAround(t *testing.T, nodes []*gorm.DB, count int) {
	t.Helper()
	for _, author := range []string{"first", "second"} {
		assertOnAllNodes(t, nodes, "SELECT COUNT(*) FROM orders WHERE author = '"+author+"'", count)
		assertOnAllNodes(t, nodes, "SELECT COUNT(DISTINCT event) FROM orders WHERE author = '"+author+"'", count)
	}
	assertOnAllNodes(t, nodes, "SELECT total FROM counters", count)
}

// assertNoStatementLeaks allows each connection the one statement that stays prepared, which stores a response.
func assertNoStatementLeaks(t *testing.T, pools []*gorm.DB) {
	t.Helper()
	const query = "SELECT VARIABLE_VALUE FROM information_schema.GLOBAL_STATUS WHERE VARIABLE_NAME = 'PREPARED_STMT_COUNT'"
	for node, db := range pools {
		eventually(t, func() error { // The driver does not wait for a statement to be closed.
			var prepared int
			err := db.Raw(query).Scan(&prepared).Error
			if limit := poolOf(t, db).Stats().OpenConnections; prepared > limit {
				return fmt.Errorf("node %d: got %d prepared statements, want at most %d", node, prepared, limit)
			}
			return err
		})
	}
}

// Each event is delivered to all nodes concurrently.
func testContestedEvents(t *testing.T, c cluster) {
	const events = 5000
	nodes := c.open(t)
	pools := contenders(t, nodes)
	var runs atomic.Int32
	for i := range events {
		event := fmt.Sprint("event ", i)
		deliver := entryPoints[joinable[i%len(joinable)]]
		work := func(tx *gorm.DB) error {
			runs.Add(1)
			return writeAround(event, readCounter)(tx)
		}
		onEachNode(pools, func(_ int, db *gorm.DB) {
			untilCommitted(t, func() error { return deliver(db, event, "", work).err })
		})
	}
	t.Logf("%d events took %d runs", events, runs.Load())
	assertWrittenAround(t, nodes, events)
	assertOnAllNodes(t, nodes, "SELECT COUNT(*) FROM idempotency_keys", events)
	assertNoStatementLeaks(t, pools)
}

// The producers and workers of all nodes update one row.
func testContestedMessages(t *testing.T, c cluster) {
	const messages = 1500
	nodes := c.openWithInbox(t)
	pools := contenders(t, nodes)
	producers := interpolating(t, nodes)
	ctx, stop := context.WithCancel(t.Context())
	var workers sync.WaitGroup
	defer workers.Wait()
	defer stop()

	var runs, transactions atomic.Int32
	onEachNode(pools, func(node int, db *gorm.DB) {
		in, err := inbox.New(db, quickRetries)
		if err != nil {
			t.Error(err)
			return
		}
		in.Handle(source, func(tx *gorm.DB, m inbox.Message) error {
			runs.Add(1)
			return writeAround("handled "+m.ID, readCounter)(tx)
		})
		workers.Go(func() { _ = in.Run(ctx) })
		for i := node; i < messages; i += len(pools) {
			m := inbox.Message{Source: source, ID: fmt.Sprint(i), OrderingKey: fmt.Sprint(i)}
			untilCommitted(t, func() error {
				transactions.Add(1)
				return producers[node%len(producers)].Transaction(writeAround("added "+m.ID, func(tx *gorm.DB) error { return in.Add(tx, m) }))
			})
		}
	})
	catchUp(t, nodes...)
	eventually(t, func() error {
		var pending int64
		if err := nodes[0].Table("idempotency_keys_inbox").Count(&pending).Error; err != nil || pending == 0 {
			return err
		}
		return fmt.Errorf("%d messages are pending", pending)
	})
	t.Logf("%d messages took %d transactions to add, and %d runs", messages, transactions.Load(), runs.Load())
	assertWrittenAround(t, nodes, 2*messages)
	assertOnAllNodes(t, nodes, "SELECT COUNT(*) FROM idempotency_keys", messages)
	assertNoStatementLeaks(t, pools)
}
