package clusters_test

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/migrations"
)

func testConcurrentMigrations(t *testing.T, c cluster) { migrateOnAllNodes(t, c) }

func testConcurrentInboxMigrations(t *testing.T, c cluster) {
	migrateOnAllNodes(t, c, migrations.WithInbox())
}

func migrateOnAllNodes(t *testing.T, c cluster, opts ...migrations.Option) {
	t.Helper()
	for range 6 {
		nodes := c.connect(t, idempotency.Config{})
		onEachNode(slices.Concat(nodes, nodes), func(_ int, db *gorm.DB) {
			if err := migrations.Up(t.Context(), poolOf(t, db), opts...); err != nil {
				t.Error(err)
			}
		})
		catchUp(t, nodes...)
		for _, db := range nodes {
			requireNoError(t, migrations.Validate(t.Context(), poolOf(t, db), opts...))
			statuses, err := migrations.Status(t.Context(), poolOf(t, db), opts...)
			requireNoError(t, err)
			for _, status := range statuses {
				if !status.Applied() {
					t.Errorf("migration %d is not recorded", status.Version)
				}
			}
		}
	}
}

func testDocumentedCausalReads(t *testing.T, c cluster) {
	nodes := c.open(t)
	var variable string
	requireNoError(t, nodes[0].Raw("SELECT /*!80000 'group_replication_consistency'*/ /*M! 'wsrep_sync_wait'*/").Scan(&variable).Error)
	manual, err := os.ReadFile("../../../docs/reference/scale-out.md")
	requireNoError(t, err)
	parameter := regexp.MustCompile("`" + variable + "=[^`]+`").FindString(string(manual))
	if parameter == "" {
		t.Fatalf("the manual does not set %s", variable)
	}
	reader := new(wire).connect(t, dsnOf(nodes[1])+"&"+strings.Trim(parameter, "`"), plainPool)
	for i := range 50 {
		event := fmt.Sprint("event ", i)
		requireNoError(t, viaDo(nodes[0], event, "", increment).err)
		_, err := idempotency.Lookup(t.Context(), reader, source, event)
		requireNoError(t, err)
	}
	requireNoError(t, viaDo(reader, "on the reader", "", increment).err)
}

func testConcurrentSweepers(t *testing.T, c cluster) {
	const expired = 3000
	nodes := c.open(t)
	events := make([]idempotency.Event, expired)
	for i := range events {
		events[i].ID = fmt.Sprint("event ", i)
	}
	_, err := idempotency.DoBatch(nodes[0], source, events, func(*gorm.DB, []idempotency.Event) error { return nil })
	requireNoError(t, err)
	requireNoError(t, nodes[0].Exec("UPDATE idempotency_keys SET claimed_at = '2001-01-01', expires_at = '2001-02-01'").Error)
	requireNoError(t, viaDo(nodes[0], "live", "", increment).err)
	catchUp(t, nodes...)

	var deleted atomic.Int64
	sweep := func(_ int, db *gorm.DB) {
		sweeper, err := idempotency.NewSweeper(db, idempotency.SweeperConfig{BatchSize: 100})
		if err != nil {
			t.Error(err)
			return
		}
		report, err := sweeper.Sweep(t.Context())
		if err != nil {
			t.Error(err)
		}
		deleted.Add(report.Deleted)
	}
	onEachNode(nodes, sweep)
	catchUp(t, nodes...)
	sweep(0, nodes[0]) // All three may have yielded to each other.
	if got := deleted.Load(); got != expired {
		t.Errorf("the sweepers reported %d deleted keys, want %d", got, expired)
	}
	assertOnAllNodes(t, nodes, "SELECT GROUP_CONCAT(event_id) FROM idempotency_keys", "live")
}

func testStoreContract(t *testing.T, c cluster) {
	dsns, err := c.Create()
	requireNoError(t, err)
	command := exec.CommandContext(t.Context(), "go", "-C", "../../..", "test", "-count", "1", "-parallel", "1",
		"-run", "TestContractOnMySQLCluster", "./internal/store/storetest")
	command.Env = append(os.Environ(), "IDEMPOTENCY_TEST_MYSQL_CLUSTER_DSN="+dsns[0])
	if output, err := command.CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, output)
	}
}

func assertOneOrderPerKey(t *testing.T, nodes []*gorm.DB, events int) {
	t.Helper()
	assertOnAllNodes(t, nodes, "SELECT COUNT(*) FROM idempotency_keys", events)
	assertOnAllNodes(t, nodes, "SELECT COUNT(*) FROM orders", events)
	assertOnAllNodes(t, nodes, "SELECT COUNT(DISTINCT event) FROM orders", events)
}

// Every event is delivered to every node, while the last node is killed, is down, and rejoins.
func testNodeKilledAndRejoined(t *testing.T, c cluster) {
	const victim = 2
	nodes := c.open(t)
	deliver := func(node, i int) reply {
		event := fmt.Sprint("event ", i)
		author := fmt.Sprint("node", node)
		return replyOf(idempotency.Do(nodes[node], source, event, nil, respondAfter(createOrder(event, author), author)))
	}

	var replies [][]reply
	var rounds atomic.Int32
	var stopped atomic.Bool
	var sender sync.WaitGroup
	sender.Go(func() {
		for !stopped.Load() {
			round := make([]reply, len(nodes))
			onEachNode(nodes, func(node int, _ *gorm.DB) { round[node] = deliver(node, len(replies)) })
			replies = append(replies, round)
			rounds.Add(1)
			time.Sleep(20 * time.Millisecond) // This limits the number of events.
		}
	})
	stop := func() {
		stopped.Store(true)
		sender.Wait()
	}
	defer stop()
	awaitProgress := func() {
		target := rounds.Load() + 20
		eventually(t, func() error {
			if rounds.Load() < target {
				return errors.New("deliveries have stalled")
			}
			return nil
		})
	}
	awaitProgress()
	requireNoError(t, c.Kill(victim))
	awaitProgress()
	requireNoError(t, c.Rejoin(victim))
	awaitProgress()
	stop()

	for i, round := range replies {
		final := deliver(victim, i)
		requireNoError(t, final.err)
		for node, got := range round {
			if got.err == nil && got.author != final.author {
				t.Errorf("event %d: node %d responded with %q, but the rejoined node with %q", i, node, got.author, final.author)
			}
			if got.err != nil && !idempotency.Transient(got.err) {
				t.Errorf("event %d: node %d: got %v, want a transient error", i, node, got.err)
			}
		}
	}
	assertOneOrderPerKey(t, nodes, len(replies))
}

// wsrep_reject_queries makes a node respond as it does outside the majority.
func testNodeOutsideMajority(t *testing.T, c cluster) {
	nodes := c.open(t)
	operator, err := poolOf(t, nodes[0]).Conn(t.Context())
	requireNoError(t, err)
	defer operator.Close()
	_, err = operator.ExecContext(t.Context(), "SET GLOBAL wsrep_reject_queries = ALL")
	requireNoError(t, err)
	assertTransient(t, viaDo(nodes[0], "event", "rejected", createOrder("event", "rejected")).err)
	_, err = operator.ExecContext(t.Context(), "SET GLOBAL wsrep_reject_queries = NONE")
	requireNoError(t, err)

	requireNoError(t, viaDo(nodes[0], "event", "retry", createOrder("event", "retry")).err)
	assertOrders(t, nodes, "event", "retry")
}

func testPrimarySwitched(t *testing.T, c cluster) {
	nodes := c.open(t)
	requireNoError(t, nodes[0].Transaction(func(caller *gorm.DB) error {
		return viaDo(caller, "before", "old", createOrder("before", "old")).err
	}))

	var member string
	requireNoError(t, nodes[1].Raw("SELECT @@server_uuid").Scan(&member).Error)
	requireNoError(t, nodes[1].Exec("SELECT group_replication_set_as_primary('"+member+"')").Error)
	assertTransient(t, viaDo(nodes[0], "after", "old", createOrder("after", "old")).err)

	eventually(t, func() error { return viaDo(nodes[1], "after", "new", createOrder("after", "new")).err })
	if got, want := viaDo(nodes[1], "before", "new", createOrder("before", "new")), (reply{author: "old", replayed: true}); got != want {
		t.Errorf("got %v from the new primary, want %v", got, want)
	}
	assertOneOrderPerKey(t, nodes, 2)
	requireNoError(t, nodes[0].Raw("SELECT @@server_uuid").Scan(&member).Error)
	requireNoError(t, nodes[0].Exec("SELECT group_replication_set_as_primary('"+member+"')").Error)
	eventually(t, func() error { return increment(nodes[0]) })
}

// The node does not rejoin, so this test must run last.
func testDoctorOutsideGroup(t *testing.T, c cluster) {
	db := c.open(t)[2]
	requireNoError(t, db.Exec("STOP GROUP_REPLICATION").Error)
	requireNoError(t, db.Exec("SET GLOBAL read_only = OFF").Error)
	assertDoctor(t, db, "group-replication-single-primary", "outside-group")
}

func testSettleRacesWithOtherNodes(t *testing.T, c cluster) {
	nodes := c.openWithInbox(t)
	in, err := inbox.New(nodes[0], inbox.Config{})
	requireNoError(t, err)
	for n := range 20 {
		event := fmt.Sprint("event-", n)
		requireNoError(t, in.Add(nodes[0], inbox.Message{Source: source, ID: event, OrderingKey: "key"}))
		var settled []idempotency.BatchResult
		errs := make([]error, len(nodes))
		onEachNode(nodes, func(node int, db *gorm.DB) {
			if node == 0 {
				settled, errs[node] = idempotency.Settle(t.Context(), db, source, event)
				return
			}
			time.Sleep(time.Duration(n) * time.Millisecond) // This varies the winner.
			_, errs[node] = idempotency.Do(db, source, event, nil, createOrder(event, "handler"))
		})
		requireNoError(t, errs[0])
		for _, err := range errs[1:] {
			if err != nil {
				assertTransient(t, err)
			}
		}
		messages := "SELECT COUNT(*) FROM idempotency_keys_inbox WHERE event_id = '" + event + "'"
		if settled[0].Replayed {
			assertOrders(t, nodes, event, "handler")
			assertOnAllNodes(t, nodes, messages, 1)
		} else {
			assertOrders(t, nodes, event)
			assertOnAllNodes(t, nodes, messages, 0)
		}
	}
}
