package compat_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// pgBouncer is a shell command. Debian installs the program in /usr/sbin, which is not always on PATH.
const pgBouncer = `PATH=$PATH:/usr/sbin; pgbouncer "$@"`

// preparedSetting returns the setting that makes PgBouncer 1.21 and newer track prepared statements across server
// connections. It returns an empty string for older versions.
var preparedSetting = sync.OnceValues(func() (string, error) {
	output, err := exec.Command("/bin/sh", "-c", pgBouncer, "", "--version").Output()
	if err != nil {
		return "", fmt.Errorf("these tests need PgBouncer (apt install pgbouncer): %w", err)
	}
	var major, minor int
	if _, err := fmt.Sscanf(string(output), "PgBouncer %d.%d", &major, &minor); err != nil {
		return "", err
	}
	if major > 1 || minor >= 21 {
		return "max_prepared_statements = 100", nil
	}
	return "", nil
})

// startBouncer starts PgBouncer in front of the server in dsn, with the given number of server connections. It returns
// a DSN that reaches the same database through PgBouncer. overrides are lines of its configuration.
func startBouncer(t testing.TB, dsn, mode string, servers int, overrides ...string) string {
	t.Helper()
	setting, err := preparedSetting()
	requireNoError(t, err)
	target, err := pgx.ParseConfig(dsn)
	requireNoError(t, err)
	dir, err := os.MkdirTemp("", "") // The path of t.TempDir can be too long for a Unix socket.
	requireNoError(t, err)
	t.Cleanup(func() { requireNoError(t, os.RemoveAll(dir)) })
	requireNoError(t, os.Chmod(dir, 0o777))
	config := filepath.Join(dir, "pgbouncer.ini")
	requireNoError(t, os.WriteFile(config, fmt.Appendf(nil, `
[databases]
* = host=%s port=%d user=%s password='%s'
[pgbouncer]
unix_socket_dir = %s
auth_type = any
pool_mode = %s
default_pool_size = %d
max_client_conn = 500
server_round_robin = 1
ignore_startup_parameters = extra_float_digits
%s
%s
`, target.Host, target.Port, target.User, strings.ReplaceAll(target.Password, "'", "''"), dir, mode, servers, setting, strings.Join(overrides, "\n")), 0o644))

	arguments := []string{"-c", "(" + pgBouncer + ") & read _; kill -9 $!; wait", "", "--quiet", config}
	if os.Getuid() == 0 { // PgBouncer does not run as root.
		arguments = append(arguments, "--user=nobody")
	}
	command := exec.Command("/bin/sh", arguments...)
	command.Stderr = os.Stderr
	stdin, err := command.StdinPipe() // The pipe closes however this process exits, which stops PgBouncer.
	requireNoError(t, err)
	requireNoError(t, command.Start())
	t.Cleanup(func() {
		requireNoError(t, stdin.Close())
		_ = command.Wait()
	})
	for deadline := time.Now().Add(longTimeout); ; time.Sleep(2 * time.Millisecond) {
		conn, err := net.Dial("unix", filepath.Join(dir, ".s.PGSQL.6432"))
		if err == nil {
			requireNoError(t, conn.Close())
			return fmt.Sprintf("host=%s port=6432 user=%s dbname=%s sslmode=disable", dir, target.User, target.Database)
		}
		if time.Now().After(deadline) {
			t.Fatalf("PgBouncer is not listening: %v", err)
		}
	}
}

// In transaction mode, consecutive transactions of a client may run on different server connections. The library needs
// no session state. If a driver uses named prepared statements, the server rejects them unless PgBouncer tracks
// them, and no call may mistake that error for a result.
func TestPgBouncer(t *testing.T) {
	t.Parallel()
	setting, err := preparedSetting()
	requireNoError(t, err)
	for _, d := range drivers {
		for _, prepared := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, PrepareStmt %t", d.name, prepared), func(t *testing.T) {
				t.Parallel()
				direct := gormtest.DSN(t)
				admin := connect(t, direct)
				execute(t, admin, createOrders)
				db := open(t, d.dialector(startBouncer(t, direct, "transaction", 2)), gorm.Config{PrepareStmt: prepared})
				requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
				wantRejected := setting == "" && strings.Contains(d.name, "cache_statement") // A handler bypasses GORM's cache.
				if rejected := deliverConcurrently(t, d, db); (rejected > 0) != wantRejected {
					t.Errorf("got %d rejected calls, want some: %t", rejected, wantRejected)
				}
				requireQuery(t, admin, "true", "SELECT count(*) = count(DISTINCT event) FROM orders")
				requireQuery(t, admin, "true", `SELECT NOT EXISTS (SELECT FROM orders FULL JOIN idempotency_keys
					ON orders.event COLLATE "C" = event_id WHERE event IS NULL OR event_id IS NULL)`)
				if !wantRejected {
					requireQuery(t, admin, "40", "SELECT count(*) FROM orders")
				}
			})
		}
	}
}

// deliverConcurrently delivers 40 events four times each from 20 clients, and looks them up. It returns the number of
// calls that the server rejected.
func deliverConcurrently(t *testing.T, d pgDriver, db *gorm.DB) (rejected int) {
	t.Helper()
	const events = 40
	const clients = 20
	var mu sync.Mutex
	var all sync.WaitGroup
	for client := range clients {
		all.Go(func() {
			for n := client; n < 4*events; n += clients {
				event := fmt.Sprintf("evt%d", n%events)
				err := deliverAndLookUp(t, db, event)
				if err == nil {
					continue
				}
				if state := d.sqlState(err); state != "26000" && state != "42P05" {
					t.Errorf("%s: %v", event, err)
				}
				requireNoVerdict(t, err)
				mu.Lock()
				rejected++
				mu.Unlock()
			}
		})
	}
	all.Wait()
	return rejected
}

func deliverAndLookUp(t *testing.T, db *gorm.DB, event string) error {
	t.Helper()
	if _, err := idempotency.Do(db, "s", event, nil, placeOrder(event), idempotency.WithWait(longTimeout)); err != nil {
		return err
	}
	key, err := idempotency.Lookup(t.Context(), db, "s", event)
	if err != nil {
		return err
	}
	if want := `"` + event + `"`; string(key.ResponseRaw) != want {
		t.Errorf("Lookup(%s): got %+v, want the response %s", event, key, want)
	}
	return idempotency.CheckSchema(t.Context(), db)
}

// The modes that need no named prepared statement pass the whole suite.
func TestPgBouncerConformance(t *testing.T) {
	t.Parallel()
	for _, d := range []pgDriver{pgxCacheDescribe, pgxExec, pgxSimple, libpqBinary} {
		cell := d.cell(d.name)
		cell.Setup = func(t *testing.T, dsn string) string {
			t.Helper()
			return startBouncer(t, dsn, "transaction", 4)
		}
		runCell(t, cell)
		if d.name == pgxCacheDescribe.name {
			cell.Name += ", pipelined"
			cell.Dialector = func(dsn string) gorm.Dialector { return pipeline.Open(d.dsn(dsn)) }
			runCell(t, cell)
		}
	}
}

// Existing code inside a handler also works through PgBouncer, because savepoints need only the transaction's
// connection.
func TestWritePatternsThroughPgBouncer(t *testing.T) {
	t.Parallel()
	setting, err := preparedSetting()
	requireNoError(t, err)
	var without []string
	if setting == "" {
		without = []string{preparedSession}
	}
	for _, d := range []pgDriver{pgxCacheDescribe, pgxExec, libpqBinary} {
		t.Run(d.name, func(t *testing.T) {
			t.Parallel()
			dsn := gormtest.DSN(t)
			db := open(t, d.dialector(startBouncer(t, dsn, "transaction", 10)), gorm.Config{NowFunc: fixedTime})
			requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
			runWritePatterns(t, dsn, db, without...)
		})
	}
}

// gormtest.Overlap works with each driver, and its lock stays on one server connection behind PgBouncer.
func TestOverlapShowsALostUpdateWithEachDriver(t *testing.T) {
	t.Parallel()
	readAndSave := func(db *gorm.DB) error {
		var total int
		if err := db.Raw("SELECT total FROM counter").Scan(&total).Error; err != nil {
			return err
		}
		return db.Exec("UPDATE counter SET total = ?", total+1).Error
	}
	for _, d := range drivers {
		t.Run(d.name, func(t *testing.T) {
			t.Parallel()
			dsn := gormtest.DSN(t)
			admin := connect(t, dsn)
			execute(t, admin, "CREATE TABLE counter AS SELECT 0 AS total")
			suitsPooler := slices.Contains([]string{pgxCacheDescribe.name, pgxExec.name, pgxSimple.name, libpqBinary.name}, d.name)
			if suitsPooler {
				dsn = startBouncer(t, dsn, "transaction", 4)
			}
			db := open(t, d.dialector(dsn), gorm.Config{})
			requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
			deliver := func(ctx context.Context) error {
				_, err := idempotency.Do(db.WithContext(ctx), "s", "evt", nil, readAndSave)
				return err
			}
			other := func(ctx context.Context) error { return readAndSave(db.WithContext(ctx)) }
			requireNoError(t, errors.Join(gormtest.Overlap(t, db, deliver, other)))
			requireQuery(t, admin, "1", "SELECT total FROM counter")
			requireQuery(t, admin, "0", `SELECT count(*) FROM pg_locks JOIN pg_database ON database = oid
				WHERE locktype = 'advisory' AND datname = current_database()`)
		})
	}
}

// Statement mode does not support transactions. PgBouncer rejects the first BEGIN.
func TestPgBouncerStatementModeIsRejected(t *testing.T) {
	t.Parallel()
	for _, d := range []pgDriver{pgxCacheDescribe, pgxExec, libpqBinary} {
		direct := gormtest.DSN(t)
		db := open(t, d.dialector(startBouncer(t, direct, "statement", 2)), gorm.Config{})
		requireNoError(t, db.Use(idempotency.New(idempotency.Config{})))
		_, err := idempotency.Do(db, "s", "evt", nil, mustNotRun(t))
		requireNoVerdict(t, err)
		if !strings.HasPrefix(err.Error(), "idempotency: begin: ") {
			t.Errorf("%s: got %v, want an error from BEGIN", d.name, err)
		}
		requireQuery(t, connect(t, direct), "0", "SELECT count(*) FROM idempotency_keys")
	}
}
