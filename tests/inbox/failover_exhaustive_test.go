//go:build exhaustive

package inbox_test

import (
	"context"
	"net/url"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/tempdb/pgserver"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

// Each writer has its own pool, without a connection lifetime, so nothing else can replace its connection.
func TestWritesReachThePromotedStandby(t *testing.T) {
	t.Parallel()
	primary := testpg.Start(t, map[string]string{"synchronous_commit": "on"})
	onPrimary := newAppOn(t, primary.DSN("postgres"), setup{})
	onPrimary.migrate()
	standby := testpg.StartStandby(t, primary)
	onStandby := connect(t, standby.DSN("postgres"), setup{})

	type process struct {
		*app

		source string
		write  func(*app, string) error
	}
	var processes []process
	for driverName, dialector := range postgresDrivers {
		for name, write := range writers {
			a := connect(t, failoverDSN(t, primary, standby), setup{dialector: dialector})
			source := driverName + "-" + name
			a.prepareWrite(source)
			processes = append(processes, process{app: a, source: source, write: write})
		}
	}

	onPrimary.exec("ALTER SYSTEM SET default_transaction_read_only = on")
	onPrimary.exec("SELECT pg_reload_conf()")
	for _, p := range processes {
		p.waitForCondition("current_setting('transaction_read_only') = 'on'")
	}
	onStandby.waitForCondition("count(*) = ? FROM idempotency_keys_inbox", len(processes))
	onStandby.exec("SELECT pg_promote()")

	for _, p := range processes {
		t.Run(p.source, func(t *testing.T) {
			requireReadOnly(t, p.write(p.app, p.source))
			requireNoError(t, p.write(p.app, p.source))
		})
	}
	const ordersPerDriver = 4 // Do, PrepareStmt, WithBefore and RunOnce
	requireEqual(t, "new orders", int(onStandby.count("orders")-onPrimary.count("orders")), ordersPerDriver*len(postgresDrivers))
}

// The switchover happens while every worker is in a call, so their completions meet the read-only server together.
func TestBacklogOfCallsSurvivesASwitchover(t *testing.T) {
	t.Parallel()
	const workers = 8
	primary := testpg.Start(t, map[string]string{"synchronous_commit": "on"})
	onPrimary := newAppOn(t, primary.DSN("postgres"), setup{})
	onPrimary.migrate()
	standby := testpg.StartStandby(t, primary)
	onStandby := connect(t, standby.DSN("postgres"), setup{})
	config := inbox.Config{Workers: workers, MaxAttempts: 1, Backoff: constantBackoff(0), PollInterval: frequently}
	worker := connect(t, failoverDSN(t, primary, standby), setup{inbox: config})
	together := newGate(t)
	worker.handleCalls(func(context.Context, inbox.Message) { together.pass() })
	ids := onPrimary.addBacklog(5 * workers)
	worker.start()
	for range workers {
		receive(t, together.arrived)
	}

	onPrimary.exec("ALTER SYSTEM SET default_transaction_read_only = on")
	onPrimary.exec("SELECT pg_reload_conf()")
	worker.waitForCondition("current_setting('transaction_read_only') = 'on'")
	onStandby.waitForCondition("count(*) = ? FROM idempotency_keys_inbox WHERE running", workers)
	onStandby.exec("SELECT pg_promote()")
	together.open()

	onStandby.waitUntilNonePending()
	onStandby.requireKeys(ids...)
	onStandby.requireEmpty()
	onPrimary.requireKeys()
}

// failoverDSN returns the manual's DSN, with the addresses and the account of two servers.
func failoverDSN(t *testing.T, primary, standby *pgserver.Server) string {
	t.Helper()
	manual, err := os.ReadFile("../../docs/reference/databases.md")
	requireNoError(t, err)
	printed := regexp.MustCompile(`postgres://user:password@db1:5432,db2:5432/shop\S*`).FindString(string(manual))
	if printed == "" {
		t.Fatal("the manual has no DSN with two servers")
	}
	first, err := url.Parse(primary.DSN("postgres"))
	requireNoError(t, err)
	second, err := url.Parse(standby.DSN("postgres"))
	requireNoError(t, err)
	return strings.NewReplacer("user:password", first.User.String(), "db1:5432", first.Host, "db2:5432", second.Host, "/shop", "/postgres").Replace(printed)
}
