//go:build exhaustive

package inbox_test

import (
	"fmt"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// The handlers leave gaps of microseconds, which a writer in SQLite's busy handler would not find.
func TestBacklogLeavesRoomForOtherWriters(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const backlog = 30
		a := newApp(t, setup{})
		started := make(chan struct{}, backlog)
		a.Handle(jobs, func(*gorm.DB, inbox.Message) error {
			started <- struct{}{}
			time.Sleep(550 * time.Millisecond) // This is the handler's work.
			return nil
		})
		a.addBacklog(backlog)
		other := a.another(setup{})
		a.start()
		handlers := 0
		for range 4 {
			receive(t, started)
			requireNoError(t, createOrder(other.db, "another writer"))
			for handlers++; len(started) > 0; handlers++ {
				<-started
			}
			if handlers >= backlog/2 {
				t.Fatalf("the writes have waited for %d handlers", handlers)
			}
		}
	}, testdb.SQLite)
}

func TestInboxServesManySources(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		for i := range 120 {
			a.Handle(fmt.Sprintf("tenant %03d", i), storeMessage)
		}
		for _, tenant := range []string{"000", "100", "119"} {
			requireNoError(t, a.Add(a.db, inbox.Message{Source: "tenant " + tenant, ID: tenant}))
		}
		a.runOnce()
		a.requireOrders("000", "100", "119")
	})
}

func TestRunServesManySourcesThatAreRegisteredLater(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{PollInterval: time.Hour}})
		a.addTo("é0", 1)
		a.addTo("é1999", 1)
		a.start()
		for i := range 2000 {
			a.Handle(fmt.Sprint("é", i), storeMessage)
		}
		a.waitForOrders(2)
		a.addTo("é1000", 1)
		a.waitForOrders(3)
	})
}
