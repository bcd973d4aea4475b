package inbox_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/silentlink"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// eachSilentApp runs test with a simulated clock, which stops during I/O and runs while a connection is silent.
func eachSilentApp(t *testing.T, needs testdb.Capability, test func(*testing.T, *app, *silentlink.Link)) {
	testdb.Each(t, func(t *testing.T) {
		database := testdb.Of(t)
		dsn := database.InboxDSN(t)
		synctest.Test(t, func(t *testing.T) {
			link := silentlink.Open(t, database, dsn)
			dialector := func(string) gorm.Dialector { return database.PoolDialector(link.Pool) }
			a := newAppOn(t, dsn, setup{inbox: inbox.Config{Workers: 1, PollInterval: 10 * time.Second}, dialector: dialector})
			a.Handle(jobs, storeMessage)
			test(t, a, link)
		})
	}, needs)
}

// runFor runs the workers for a simulated period, after which Run must return.
func (a *app) runFor(period time.Duration) {
	a.t.Helper()
	ctx, cancel := context.WithTimeout(a.t.Context(), period)
	defer cancel()
	result := inBackground(func() error { return a.Run(ctx) })
	<-ctx.Done()
	requireNoError(a.t, receive(a.t, result))
}

func TestWorkersRecoverFromASilentPoll(t *testing.T) {
	t.Parallel()
	eachSilentApp(t, testdb.Server, func(t *testing.T, a *app, link *silentlink.Link) {
		a.add("a")
		link.SilenceAt(`idempotency_keys_inbox`)
		a.runFor(2 * time.Minute)
		a.requireOrders("a")
		a.requireLogged("the workers keep trying", 1)
	})
}

// On PostgreSQL, the first poll that finds a message also grows the table, in a transaction that it rolls back.
func TestWorkersRecoverFromASilentPreallocation(t *testing.T) {
	t.Parallel()
	eachSilentApp(t, testdb.PostgreSQL, func(t *testing.T, a *app, link *silentlink.Link) {
		a.add("a")
		link.SilenceAt(silentlink.Rollback)
		a.runFor(2 * time.Minute)
		a.requireOrders("a")
		a.requireLogged("the database did not respond within 30s", 1)
	})
}

// Only on MySQL are the statements of workers in transactions.
func TestWorkersRecoverFromASilentEndOfTransaction(t *testing.T) {
	t.Parallel()
	testdb.Require(t, testdb.MySQL)
	for name, c := range map[string]struct {
		requests   []string
		wantLogged string
	}{
		"poll":        {requests: []string{silentlink.Rollback}, wantLogged: "did not respond to ROLLBACK"},
		"reservation": {requests: []string{silentlink.Commit}, wantLogged: "did not respond to COMMIT"},
		"payload":     {requests: []string{silentlink.Commit, silentlink.Rollback}, wantLogged: "the message could not be read"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			eachSilentApp(t, testdb.MySQL, func(t *testing.T, a *app, link *silentlink.Link) {
				large := inbox.Message{Source: jobs, ID: "a", Body: make([]byte, 1<<17)} // A reservation does not read it.
				requireNoError(t, a.Add(a.db, large))
				a.add("b")
				link.SilenceAt(c.requests...)
				a.runFor(2 * time.Minute)
				a.requireLogged(c.wantLogged, 1)
				if a.count("orders") == 0 {
					t.Fatal("the only worker has processed no message")
				}
				a.drain()
				a.requireOrders("a", "b")
			})
		})
	}
}

func TestRunReturnsDuringASilentRollback(t *testing.T) {
	t.Parallel()
	eachSilentApp(t, testdb.MySQL, func(_ *testing.T, a *app, link *silentlink.Link) {
		link.SilenceAt(silentlink.Rollback)
		a.runFor(time.Second)
	})
}

// After the first message, RunOnce ignores a reservation that times out on a lock. A silent connection is not such a case.
func TestRunOnceReportsASilentReservation(t *testing.T) {
	t.Parallel()
	eachSilentApp(t, testdb.MySQL, func(t *testing.T, a *app, link *silentlink.Link) {
		a.add("a", "b")
		link.SilenceAt(`INSERT INTO .orders`, silentlink.Commit, silentlink.Commit)
		err := receive(t, inBackground(func() error { return a.RunOnce(t.Context()) }))
		requireError(t, err, idempotency.ErrOutcomeUnknown)
		a.requireOrders("a")
	})
}
