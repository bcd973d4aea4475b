package clusters_test

import (
	"cmp"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/driver/mysql"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
	"github.com/gorm-idempotency/idempotency/migrations"
)

const (
	source = "shop"

	// waitTimeout limits each wait for a condition.
	waitTimeout = 2 * time.Minute
)

type cluster struct{ *mysqlserver.Cluster }

func start(t *testing.T, startCluster func(...string) (*mysqlserver.Cluster, error)) cluster {
	t.Helper()
	c, err := startCluster()
	requireNoError(t, err)
	t.Cleanup(func() { requireNoError(t, c.Stop()) })
	return cluster{Cluster: c}
}

// run runs a subtest. Subtests are not parallel, because some of them stop nodes or cause replication lag.
func (c cluster) run(t *testing.T, name string, test func(*testing.T, cluster)) {
	t.Helper()
	t.Run(name, func(t *testing.T) { test(t, c) })
}

// connect opens one pool per node on a new, empty database, as one process per node would.
func (c cluster) connect(t *testing.T, config idempotency.Config) []*gorm.DB {
	t.Helper()
	config.Isolation = cmp.Or(config.Isolation, sql.LevelReadCommitted)
	dsns, err := c.Create()
	requireNoError(t, err)
	var nodes []*gorm.DB
	for _, dsn := range dsns {
		db, err := gorm.Open(mysql.Open(dsn), &gorm.Config{Logger: logger.Discard})
		requireNoError(t, err)
		t.Cleanup(func() { poolOf(t, db).Close() })
		requireNoError(t, db.Use(idempotency.New(config)))
		nodes = append(nodes, db)
	}
	return nodes
}

// open is like connect, but also creates the library's tables and the handlers' tables.
func (c cluster) open(t *testing.T) []*gorm.DB {
	t.Helper()
	nodes := c.connect(t, idempotency.Config{})
	createTables(t, nodes[0])
	catchUp(t, nodes...)
	return nodes
}

func createTables(t *testing.T, db *gorm.DB) {
	t.Helper()
	requireNoError(t, migrations.Up(t.Context(), poolOf(t, db)))
	requireNoError(t, db.AutoMigrate(&Order{}, &Counter{}))
	requireNoError(t, db.Create(&Counter{ID: 1}).Error)
}

// openWithInbox is like open, but also creates the inbox.
func (c cluster) openWithInbox(t *testing.T) []*gorm.DB {
	t.Helper()
	nodes := c.open(t)
	requireNoError(t, migrations.Up(t.Context(), poolOf(t, nodes[0]), migrations.WithInbox()))
	catchUp(t, nodes...)
	return nodes
}

// Order is the row that a handler writes. It has no unique index, so only the library prevents duplicates.
type Order struct {
	ID     uint
	Event  string `gorm:"size:64"`
	Author string `gorm:"size:64"`
}

// Counter is a row for which the transactions of different events compete.
type Counter struct {
	ID    uint
	Total int
}

func increment(tx *gorm.DB) error { return tx.Exec("UPDATE counters SET total = total + 1").Error }

func poolOf(t *testing.T, db *gorm.DB) *sql.DB {
	t.Helper()
	pool, err := db.DB()
	requireNoError(t, err)
	return pool
}

// catchUp waits until the nodes have applied all earlier commits.
func catchUp(t *testing.T, nodes ...*gorm.DB) {
	t.Helper()
	const variable = "/*!80000 group_replication_consistency*/ /*M! wsrep_sync_wait*/"
	for _, db := range nodes {
		conn, err := poolOf(t, db).Conn(t.Context())
		requireNoError(t, err)
		for _, statement := range []string{
			"SET " + variable + " = /*!80000 'BEFORE'*/ /*M! 1*/",
			"SELECT COUNT(*) FROM mysql.db",
			"SET " + variable + " = DEFAULT",
		} {
			_, execErr := conn.ExecContext(t.Context(), statement)
			err = errors.Join(err, execErr)
		}
		requireNoError(t, errors.Join(err, conn.Close()))
	}
}

// onEachNode calls fn concurrently for all nodes.
func onEachNode(nodes []*gorm.DB, fn func(node int, db *gorm.DB)) {
	var group sync.WaitGroup
	for node, db := range nodes {
		group.Go(func() { fn(node, db) })
	}
	group.Wait()
}

// overtake runs slow until it first calls pause, then runs fast to completion, and then resumes slow. fast runs on the
// test's goroutine, outside any handler.
func overtake(t *testing.T, slow func(pause func()), fast func()) {
	t.Helper()
	paused := make(chan struct{})
	resume := make(chan struct{})
	done := make(chan struct{})
	go func() {
		defer close(done)
		slow(sync.OnceFunc(func() {
			close(paused)
			<-resume
		}))
	}()
	defer func() {
		close(resume)
		<-done
	}()
	select {
	case <-paused:
		fast()
	case <-done:
		t.Error("the slow call returned without pausing")
	}
}

// eventually repeats try until it succeeds.
func eventually(t *testing.T, try func() error) {
	t.Helper()
	deadline := time.Now().Add(waitTimeout)
	for err := try(); err != nil; err = try() {
		if time.Now().After(deadline) {
			t.Fatal(err)
		}
		time.Sleep(50 * time.Millisecond)
	}
}

func requireNoError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func assertTransient(t *testing.T, err error) {
	t.Helper()
	if !idempotency.Transient(err) || errors.Is(err, idempotency.ErrOutcomeUnknown) {
		t.Errorf("got %v, want a transient error that proves a rollback", err)
	}
}

// assertOrders checks that every node has exactly one order for an event from each of the given authors.
func assertOrders(t *testing.T, nodes []*gorm.DB, event string, want ...string) {
	t.Helper()
	catchUp(t, nodes...)
	for node, db := range nodes {
		var got []string
		requireNoError(t, db.Model(&Order{}).Where("event = ?", event).Pluck("author", &got).Error)
		if !slices.Equal(got, want) {
			t.Errorf("node %d: got orders by %q for %s, want %q", node, got, event, want)
		}
	}
}

// assertOnAllNodes checks the single value that a query returns.
func assertOnAllNodes(t *testing.T, nodes []*gorm.DB, query string, want any) {
	t.Helper()
	catchUp(t, nodes...)
	for node, db := range nodes {
		var got string
		requireNoError(t, db.Raw(query).Scan(&got).Error)
		if got != fmt.Sprint(want) {
			t.Errorf("node %d: %s: got %s, want %v", node, query, got, want)
		}
	}
}

// assertSessionsUnchanged checks the settings that the library changes temporarily, on all idle connections.
func assertSessionsUnchanged(t *testing.T, db *gorm.DB) {
	t.Helper()
	const query = `SELECT @@innodb_lock_wait_timeout = @@GLOBAL.innodb_lock_wait_timeout
		/*!80000 AND @@group_replication_consistency = @@GLOBAL.group_replication_consistency*/
		/*M! AND @@wsrep_sync_wait = @@GLOBAL.wsrep_sync_wait*/`
	pool := poolOf(t, db)
	for range pool.Stats().Idle {
		conn, err := pool.Conn(t.Context())
		requireNoError(t, err)
		defer conn.Close()
		var unchanged bool
		requireNoError(t, conn.QueryRowContext(t.Context(), query).Scan(&unchanged))
		if !unchanged {
			t.Error("a temporary setting was not restored on a pooled connection")
		}
	}
}

func assertDoctor(t *testing.T, db *gorm.DB, wantCluster string, wantChecks ...string) {
	t.Helper()
	report, err := doctor.Inspect(t.Context(), db)
	requireNoError(t, err)
	var checks []string
	for _, finding := range report.Findings {
		checks = append(checks, finding.Check)
	}
	if report.Cluster != wantCluster || !slices.Equal(checks, wantChecks) {
		t.Errorf("got cluster %q and findings [%s], want %q and %v", report.Cluster, strings.Join(checks, " "), wantCluster, wantChecks)
	}
}
