package clusters_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/go-sql-driver/mysql"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

func createOrder(event, author string) func(*gorm.DB) error {
	return func(tx *gorm.DB) error { return tx.Create(&Order{Event: event, Author: author}).Error }
}

// afterConflict lists what a handler may do after a conflict with another node has rolled back its transaction. write
// performs one of the handler's writes.
var afterConflict = map[string]func(db, tx *gorm.DB, write func(*gorm.DB) error) error{
	"retries a lock": func(_, tx *gorm.DB, write func(*gorm.DB) error) error { // The library's own query gets the error.
		for range 2 {
			_ = drain(tx, "SELECT id FROM counters WHERE id = 1 FOR UPDATE")
		}
		return write(tx)
	},
	"returns":           func(_, _ *gorm.DB, _ func(*gorm.DB) error) error { return nil },
	"returns the error": func(_, tx *gorm.DB, write func(*gorm.DB) error) error { return write(tx) },
	"replaces the error": func(_, tx *gorm.DB, write func(*gorm.DB) error) error {
		_ = write(tx)
		return errors.New("the order was not saved")
	},
	"ignores the error": func(_, tx *gorm.DB, write func(*gorm.DB) error) error {
		_ = write(tx)
		_ = write(tx)
		return nil
	},
	"nests a transaction": func(_, tx *gorm.DB, write func(*gorm.DB) error) error { return tx.Transaction(write) },
	"uses another handle": func(db, _ *gorm.DB, write func(*gorm.DB) error) error { return write(db) },
	"nests a call": func(_, tx *gorm.DB, write func(*gorm.DB) error) error {
		_, err := idempotency.Do(tx, source, "nested", nil, write)
		return err
	},
}

func testLoserIsReplayed(t *testing.T, c cluster) {
	nodes := c.open(t)
	for name, deliver := range entryPoints {
		for behaviour, proceed := range afterConflict {
			t.Run(name+"/handler "+behaviour, func(t *testing.T) {
				event := name + " " + behaviour
				var winner, loser reply
				runs := 0
				overtake(t, func(pause func()) {
					write := createOrder(event, "loser")
					loser = deliver(nodes[0], event, "loser", func(tx *gorm.DB) error {
						runs++
						err := idempotency.AfterCommit(tx, func(context.Context) { t.Error("the loser's AfterCommit function ran") })
						if err := errors.Join(err, write(tx)); err != nil {
							t.Error(err)
						}
						pause()
						return proceed(nodes[0], tx, write)
					})
				}, func() {
					winner = deliver(nodes[1], event, "winner", createOrder(event, "winner"))
					catchUp(t, nodes[0])
				})

				requireNoError(t, winner.err)
				if want := (reply{author: winner.author, replayed: true}); loser != want || runs != 1 {
					t.Errorf("got %v after %d runs of the handler, want %v after one", loser, runs, want)
				}
				assertOrders(t, nodes, event, "winner")
			})
		}
	}
	assertOnAllNodes(t, nodes, "SELECT COUNT(*) FROM idempotency_keys WHERE event_id = 'nested'", 0)
	assertSessionsUnchanged(t, nodes[0])
}

// pauseAfter returns a handler that does its work, and then pauses.
func pauseAfter(work func(*gorm.DB) error, pause func()) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		defer pause()
		return work(tx)
	}
}

func testLoserWithDifferentPayload(t *testing.T, c cluster) {
	nodes := c.open(t)
	overtake(t, func(pause func()) {
		_, err := idempotency.Do(nodes[0], source, "event", []byte("other"), pauseAfter(createOrder("event", "loser"), pause))
		if !errors.Is(err, idempotency.ErrDigestMismatch) {
			t.Errorf("got %v, want ErrDigestMismatch", err)
		}
	}, func() {
		requireNoError(t, viaDo(nodes[1], "event", "winner", createOrder("event", "winner")).err)
	})
	assertOrders(t, nodes, "event", "winner")
}

// Decoding JSON into a map keeps its existing entries, so the loser's value must be discarded before the replay.
func testLoserValueIsDiscarded(t *testing.T, c cluster) {
	nodes := c.open(t)
	want := map[string]bool{"winner": true}
	overtake(t, func(pause func()) {
		got, _, err := idempotency.DoValue(nodes[0], source, "event", nil, func(*gorm.DB) (map[string]bool, error) {
			pause()
			return map[string]bool{"loser": true}, nil
		})
		if err != nil || !maps.Equal(got, want) {
			t.Errorf("got %v and %v, want %v", got, err, want)
		}
	}, func() {
		_, _, err := idempotency.DoValue(nodes[1], source, "event", nil, func(*gorm.DB) (map[string]bool, error) { return want, nil })
		requireNoError(t, err)
	})
}

func testBatchLosesSomeKeys(t *testing.T, c cluster) {
	nodes := c.open(t)
	var handled []string
	overtake(t, func(pause func()) {
		events := []idempotency.Event{{ID: "c"}, {ID: "b"}, {ID: "a"}}
		results, err := idempotency.DoBatch(nodes[0], source, events, func(tx *gorm.DB, fresh []idempotency.Event) error {
			defer pause()
			for _, event := range fresh {
				handled = append(handled, event.ID)
				if err := createOrder(event.ID, "batch")(tx); err != nil {
					return err
				}
			}
			return nil
		}, noWait)
		if err != nil || results[0].Replayed || !results[1].Replayed || results[2].Replayed {
			t.Errorf("got %v and %v, want only b replayed", results, err)
		}
	}, func() {
		requireNoError(t, viaDo(nodes[1], "b", "winner", createOrder("b", "winner")).err)
	})
	if want := []string{"c", "b", "a", "c", "a"}; !slices.Equal(handled, want) {
		t.Errorf("the handler got %v, want %v", handled, want)
	}
	assertOrders(t, nodes, "a", "batch")
	assertOrders(t, nodes, "b", "winner")
	assertOrders(t, nodes, "c", "batch")
}

// There is nothing to replay if the winner is not a delivery of the same event.
func testConflictOnAnotherRow(t *testing.T, c cluster) {
	nodes := c.open(t)
	conflicts := 0
	for _, behaviour := range []string{"returns", "returns the error", "ignores the error", "nests a transaction", "uses another handle", "nests a call"} {
		t.Run("handler "+behaviour, func(t *testing.T) {
			conflicts++
			overtake(t, func(pause func()) {
				assertTransient(t, viaDoWithoutResponse(nodes[0], behaviour, "loser", func(tx *gorm.DB) error {
					if err := pauseAfter(increment, pause)(tx); err != nil {
						return err
					}
					return afterConflict[behaviour](nodes[0], tx, createOrder(behaviour, "loser"))
				}).err)
			}, func() {
				requireNoError(t, increment(nodes[1]))
				catchUp(t, nodes[0])
			})
			assertOrders(t, nodes, behaviour)
			assertOnAllNodes(t, nodes, "SELECT total FROM counters", conflicts)
			assertOnAllNodes(t, nodes, "SELECT COUNT(*) FROM idempotency_keys", 0)
		})
	}
}

// All nodes commit at the same moment, so that a loser's node has often not applied the winner's row yet.
func testDuplicatesOnAllNodes(t *testing.T, c cluster) {
	const rounds = 20
	nodes := c.open(t)
	for name, deliver := range entryPoints {
		for round := range rounds {
			event := fmt.Sprint(name, " ", round)
			replies := make([]reply, len(nodes))
			var running sync.WaitGroup
			running.Add(len(nodes))
			var afterCommit atomic.Int32
			onEachNode(nodes, func(node int, db *gorm.DB) {
				arrive := sync.OnceFunc(running.Done)
				defer arrive()
				author := fmt.Sprint("node", node)
				replies[node] = deliver(db, event, author, func(tx *gorm.DB) error {
					err := errors.Join(createOrder(event, author)(tx), idempotency.AfterCommit(tx, func(context.Context) { afterCommit.Add(1) }))
					arrive()
					running.Wait()
					return err
				})
			})

			winner := slices.IndexFunc(replies, func(r reply) bool { return r.err == nil && !r.replayed })
			if winner < 0 || afterCommit.Load() != 1 {
				t.Fatalf("%s: got %v and %d AfterCommit calls, want one winner", event, replies, afterCommit.Load())
			}
			for node, got := range replies {
				if want := (reply{author: replies[winner].author, replayed: node != winner}); got != want {
					t.Errorf("%s: node %d: got %v, want %v", event, node, got, want)
				}
			}
			assertOrders(t, nodes, event, fmt.Sprint("node", winner))
		}
	}
	for _, db := range nodes {
		assertSessionsUnchanged(t, db)
	}
}

// The first delivery writes many rows, which the other nodes take a while to apply.
func testWithBeforeOnLaggingNode(t *testing.T, c cluster) {
	nodes := c.open(t)
	before := idempotency.WithBefore(func(context.Context, string) error { return errors.New("WithBefore ran for a duplicate") })
	for round := range 5 {
		event := fmt.Sprint("event ", round)
		first := viaDo(nodes[0], event, "first", func(tx *gorm.DB) error { return tx.Create(make([]Order, 5000)).Error })
		requireNoError(t, first.err)
		got := replyOf(idempotency.Do(nodes[1], source, event, nil, increment, before))
		if want := (reply{author: "first", replayed: true}); got != want {
			t.Errorf("got %v, want %v", got, want)
		}
	}
}

// Galera reports a conflict as a deadlock, which applications retry.
func testRetryLoopEnds(t *testing.T, c cluster) {
	assertRetryLoopEnds(t, c.openWithInbox(t), deliveries())
	assertRetryLoopEnds(t, interpolating(t, c.open(t)), joinedDeliveries())
}

func assertRetryLoopEnds(t *testing.T, nodes []*gorm.DB, ways map[string]deliverFunc) {
	t.Helper()
	const maxAttempts = 10 // GORM doubles the text of a handle's error in each attempt.
	isDeadlock := func(err error) bool {
		var fromServer *mysql.MySQLError
		return errors.As(err, &fromServer) && fromServer.Number == 1213
	}
	for way, deliver := range ways {
		for _, handle := range []string{"tx", "store"} {
			event := way + " with " + handle
			var err error
			overtake(t, func(pause func()) {
				err = deliver(nodes[0], event, func(tx *gorm.DB) (err error) {
					db := map[string]*gorm.DB{"tx": tx, "store": nodes[0]}[handle]
					for range maxAttempts {
						err = db.Transaction(writeAround(event, pauseAfter(readCounter, pause)))
						if !isDeadlock(err) {
							return err
						}
					}
					t.Errorf("%s: the loop used all its attempts", event)
					return err
				})
			}, func() {
				catchUp(t, nodes[1])
				requireNoError(t, increment(nodes[1]))
				catchUp(t, nodes[0])
			})
			if retriesByItself := way == "Handler" || way == "inbox"; retriesByItself {
				requireNoError(t, err)
				assertOrders(t, nodes, event, "first", "second")
				continue
			}
			assertTransient(t, err)
			if !isDeadlock(err) {
				t.Errorf("%s: got %v, want the deadlock", event, err)
			}
			assertOrders(t, nodes, event)
		}
	}
}
