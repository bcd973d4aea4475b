package stores_test

import (
	"fmt"
	"net"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
)

// insertExpiringKeys inserts four keys for the source "old". Two expired days ago, one expired an hour ago, and one
// expires in an hour.
func insertExpiringKeys(t *testing.T, db *gorm.DB) {
	t.Helper()
	for i, hours := range []int{-72, -48, -1, 1} {
		at := time.Now().Add(time.Duration(hours) * time.Hour).UTC().Format(time.DateTime)
		requireNoError(t, db.Exec("INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at, completed_at, expires_at) "+
			"VALUES ('old', ?, '', ?, ?, ?)", fmt.Sprint("evt_", i), at, at, at).Error)
	}
}

// buildCLI builds the CLI in the root module, with that module's driver versions, and returns its path.
func buildCLI(t *testing.T) string {
	t.Helper()
	program := filepath.Join(t.TempDir(), "idempotency")
	if out, err := exec.CommandContext(t.Context(), "go", "-C", "../..", "build", "-o", program, "./cmd/idempotency").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	return program
}

// runCLI runs a command, and checks its exit status and output.
func runCLI(t *testing.T, program, dsn, args string, status int, wantOutput ...string) {
	t.Helper()
	command := exec.CommandContext(t.Context(), program, append(strings.Fields(args), "--dsn", dsn)...)
	out, _ := command.CombinedOutput()
	for _, part := range wantOutput {
		got := command.ProcessState.ExitCode()
		leaksPassword := strings.Contains(string(out), "cr:et")
		if got != status || !strings.Contains(string(out), part) || leaksPassword {
			t.Errorf("%s: got status %d, want %d and %q in\n%s", args, got, status, part, out)
		}
	}
}

// The CLI accepts the application's own DSN, and shares the file with a running process that uses another driver.
func TestCLIOnSQLite(t *testing.T) {
	program := buildCLI(t)
	forEachBackend(t, sqliteFileBackends, func(t *testing.T, b backend) {
		db, dsn := b.open(t)
		insertExpiringKeys(t, db)
		_, err := idempotency.Do(db, "shop", "evt_9", nil, func(tx *gorm.DB) error {
			runCLI(t, program, dsn, "stats", 0, ": 4 keys")
			runCLI(t, program, dsn+"&_timeout=1", "forget old evt_0 --yes", 1, "database is locked")
			return idempotency.Respond(tx, 201, map[string]int{"order": 7})
		})
		requireNoError(t, err)
		runCLI(t, program, dsn, "list --source shop", 0, "evt_9  201, 11 bytes")
		runCLI(t, program, dsn, "sweep", 0, "3 keys deleted")
		runCLI(t, program, dsn, "forget shop evt_9 --yes", 0, "Deleted the key")
		_, err = idempotency.Do(db, "shop", "evt_9", nil, createOrder("evt_9"))
		requireNoError(t, err)
		assertCounts(t, db, 2, 1)
	})
}

// The test starts a dedicated server because it changes global settings.
func TestCLIOnMySQL(t *testing.T) {
	t.Parallel()
	program := buildCLI(t)
	server, err := mysqlserver.Start("--innodb-flush-method=nosync", "--log-bin=log", "--sync-binlog=1", "--server-id=7")
	requireNoError(t, err)
	t.Cleanup(func() { server.Stop() })
	dsn, err := server.Create()
	requireNoError(t, err)
	db := mysqlBackends[0].connect(t, dsn, idempotency.Config{})
	dsn, _, _ = strings.Cut(dsn, "?")
	run := func(args string, status int, wantOutput ...string) {
		t.Helper()
		runCLI(t, program, dsn, args, status, wantOutput...)
	}
	for _, args := range []string{
		"migrate validate", "doctor", "sweep", "sweep --dry-run", "list", "list --failed", "stats", "show evt_1", "forget shop evt_1 --yes",
	} {
		run(args, 2, "idempotency migrate up")
	}
	run("migrate status", 0, "pending")
	run("migrate up --partitions 4", 1, "partitioning requires PostgreSQL")
	var all sync.WaitGroup
	for range 4 {
		all.Go(func() { run("migrate up", 0, "is up to date") })
	}
	all.Wait()
	run("doctor", 0, "Findings: 0")

	root := dsn
	dsn = asRole(t, db, dsn, "SELECT, DELETE")
	_, err = idempotency.Do(db, "shop", "evt_1", nil, func(tx *gorm.DB) error {
		run("show evt_1", 1, "is in flight")
		run("forget shop evt_1 --yes", 1, "is in flight")
		return idempotency.Respond(tx, 201, map[string]int{"order": 7})
	})
	requireNoError(t, err)
	run("show evt_1", 0, "201 Created", `"order": 7`)
	run("show EVT_1", 1, "was not found")
	insertExpiringKeys(t, db)
	run("show evt_1", 0, "Several sources")
	run("list evt_", 0, "evt_3", "201, 11 bytes")
	run("list --failed", 0, "No failed events match")
	run("stats", 0, ": 5 keys, ")
	run("retain --source old --retention 60d", 1, "UPDATE command denied")
	run("doctor", 2, "5 keys, 2 expired more than a day ago")
	run("sweep --dry-run", 0, "would delete 3 expired keys")
	run("sweep --dry-run --retention 60h", 0, "would delete 1 expired key.")
	run("sweep --retention 30d --source typo=1d", 0, "0 keys deleted")
	run("sweep --retention 1m", 0, "3 keys deleted")
	run("sweep", 0, "0 keys deleted")
	run("forget shop evt_1 --yes", 0, "Deleted the key")
	run("show shop evt_1", 1, `unknown source "shop"`)
	dsn = strings.Replace(dsn, "cr:et", "cr:et2", 1)
	run("doctor", 1, "Access denied")

	dsn = root
	for _, c := range []struct{ change, restore, want string }{
		{
			change:  "CREATE TABLE notes (id INT) ENGINE = MyISAM",
			restore: "ALTER TABLE notes ENGINE = InnoDB",
			want:    `non-transactional engine: "notes"`,
		},
		{
			change:  "SET GLOBAL innodb_flush_log_at_trx_commit = 2",
			restore: "SET GLOBAL innodb_flush_log_at_trx_commit = 1",
			want:    "not-durable",
		},
		{change: "SET GLOBAL sync_binlog = 0", restore: "SET GLOBAL sync_binlog = 1", want: "not-durable"},
		{change: "SET GLOBAL read_only = 1", restore: "SET GLOBAL read_only = 0", want: "WARNING  replica"},
	} {
		requireNoError(t, db.Exec(c.change).Error)
		run("doctor", 2, "Findings: 1", c.want)
		requireNoError(t, db.Exec(c.restore).Error)
	}
	// This replication source never responds.
	source, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	requireNoError(t, err)
	defer source.Close()
	requireNoError(t, db.Exec(fmt.Sprintf("CHANGE /*M! MASTER TO MASTER_HOST = '127.0.0.1', MASTER_USER = 'u', MASTER_PORT*/"+
		"/*!80000 REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_USER = 'u', SOURCE_PORT*/ = %d", source.Addr().(*net.TCPAddr).Port)).Error)
	requireNoError(t, db.Exec("START REPLICA").Error)
	source.SetDeadline(time.Now().Add(time.Minute))
	replica, err := source.Accept()
	requireNoError(t, err)
	defer replica.Close()
	run("doctor", 2, "WARNING  replica")
	run("migrate down --yes", 0, "00002_create")
	run("migrate down --yes", 0, "00001_create")
}

func TestDoctorFindsExpiredKeysAndAMissingTable(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		insertExpiringKeys(t, db)
		report, err := doctor.Inspect(t.Context(), db)
		requireNoError(t, err)
		if report.Keys != 4 || report.Overdue != 2 || report.Findings[0].Check != "overdue-keys" {
			t.Errorf("with expired keys: %+v", report)
		}
		requireNoError(t, db.Exec("DROP TABLE idempotency_keys").Error)
		report, err = doctor.Inspect(t.Context(), db.Session(&gorm.Session{PrepareStmt: true}))
		requireNoError(t, err)
		if len(report.Findings) != 1 || report.Findings[0].Check != "schema" {
			t.Errorf("without a table: %+v", report)
		}
	})
}
