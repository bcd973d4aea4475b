package compat_test

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
)

// pgBouncer is a shell command. Debian installs the program in /usr/sbin, which is not always on PATH.
const pgBouncer = `PATH=$PATH:/usr/sbin; pgbouncer "$@"`

// preparedSetting returns the setting that makes PgBouncer 1.21 and newer track prepared statements across server
// connections. It returns an empty string for older versions.
var followPrepared = sync.OnceValues(func() (setting string, err error) {
	output, err := exec.Command("/bin/sh", "-c", pgBouncer, "", "--version").Output()
	if err != nil {
		return "", fmt.Errorf("these tests need PgBouncer (apt install pgbouncer): %w", err)
	}
	var major, minor int
	if _, err = fmt.Sscanf(string(output), "PgBouncer %d.%d", &major, &minor); err == nil && (major > 1 || minor >= 21) {
		setting = "max_prepared_statements = 100"
	}
	return setting, err
})

// startBouncer starts PgBouncer in front of the server in dsn, with the given number of server connections. It returns
// a DSN that reaches the same database through PgBouncer.
func startBouncer(t testing.TB, dsn, mode string, servers int) string {
	t.Helper()
	follow, err := followPrepared()
	requireNil(t, err)
	target, err := pgx.ParseConfig(dsn)
	requireNil(t, err)
	folder, err := os.MkdirTemp("", "") // The path of t.TempDir can be too long for a Unix socket.
	requireNil(t, err)
	t.Cleanup(func() { requireNil(t, os.RemoveAll(folder)) })
	requireNil(t, os.Chmod(folder, 0o777))
	config := filepath.Join(folder, "pgbouncer.ini")
	requireNil(t, os.WriteFile(config, fmt.Appendf(nil, `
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
`, target.Host, target.Port, target.User, strings.ReplaceAll(target.Password, "'", "''"), folder, mode, servers, follow), 0o644))

	arguments := []string{"-c", "(" + pgBouncer + ") & read _; kill -9 $!; wait", "", "--quiet", config}
	if os.Getuid() == 0 { // PgBouncer does not run as root.
		arguments = append(arguments, "--user=nobody")
	}
	command := exec.Command("/bin/sh", arguments...)
	command.Stderr = os.Stderr
	hold, err := command.StdinPipe() // The pipe closes however this process exits, which stops PgBouncer.
	requireNil(t, err)
	requireNil(t, command.Start())
	t.Cleanup(func() {
		requireNil(t, hold.Close())
		_ = command.Wait()
	})
	for deadline := time.Now().Add(never); ; time.Sleep(2 * time.Millisecond) {
		conn, err := net.Dial("unix", filepath.Join(folder, ".s.PGSQL.6432"))
		if err == nil {
			requireNil(t, conn.Close())
			return fmt.Sprintf("host=%s port=6432 user=%s dbname=%s sslmode=disable", folder, target.User, target.Database)
		}
		if time.Now().After(deadline) {
			t.Fatalf("PgBouncer does not listen: %v", err)
		}
	}
}

// In transaction mode, consecutive transactions of a client may run on different server connections. The library needs
// no session state. If a driver or GORM uses named prepared statements, the server rejects them unless PgBouncer tracks
// them, and no call may mistake that error for a result.
func TestPgBouncer(t *testing.T) {
	t.Parallel()
	follow, err := followPrepared()
	requireNil(t, err)
	for _, d := range drivers {
		for _, prepared := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, PrepareStmt %t", d.name, prepared), func(t *testing.T) {
				t.Parallel()
				direct := gormtest.DSN(t)
				admin := connect(t, direct)
				execute(t, admin, createOrders)
				db := open(t, d.dialector(startBouncer(t, direct, "transaction", 2)), gorm.Config{PrepareStmt: prepared})
				requireNil(t, db.Use(idempotency.New(idempotency.Config{})))
				wantRefused := follow == "" && (prepared || strings.Contains(d.name, "cache_statement"))
				if refused := storm(t, d, db); (refused > 0) != wantRefused {
					t.Errorf("%d calls were refused, and some should be: %t", refused, wantRefused)
				}
				requireQuery(t, admin, "true", "SELECT count(*) = count(DISTINCT event) FROM orders")
				requireQuery(t, admin, "true", `SELECT NOT EXISTS (SELECT FROM orders FULL JOIN idempotency_keys
					ON orders.event COLLATE "C" = event_id WHERE event IS NULL OR event_id IS NULL)`)
				if !wantRefused {
					requireQuery(t, admin, "40", "SELECT count(*) FROM orders")
				}
			})
		}
	}
}

// deliverConcurrently delivers 40 events four times each from 20 clients, and looks them up. It returns the number of
// calls that the server rejected.
func storm(t *testing.T, d pgDriver, db *gorm.DB) (refused int) {
	t.Helper()
	const events, clients = 40, 20
	var mu sync.Mutex
	var all sync.WaitGroup
	for client := range clients {
		all.Go(func() {
			for n := client; n < 4*events; n += clients {
				event := fmt.Sprintf("evt%d", n%events)
				_, err := idempotency.Do(db, "s", event, nil, placeOrder(event), idempotency.WithWait(never))
				if err == nil {
					var key *idempotency.IdempotencyKey
					if key, err = idempotency.Lookup(t.Context(), db, "s", event); err == nil && string(key.ResponseRaw) != `"`+event+`"` {
						t.Errorf("lookup of %s: %+v", event, key)
					}
				}
				if err == nil {
					err = idempotency.CheckSchema(t.Context(), db)
				}
				if err == nil {
					continue
				}
				if state := d.state(err); state != "26000" && state != "42P05" {
					t.Errorf("%s: %v", event, err)
				}
				requireNoVerdict(t, err)
				mu.Lock()
				refused++
				mu.Unlock()
			}
		})
	}
	all.Wait()
	return refused
}

// The modes that docs/configuration.md recommends for PgBouncer pass the whole suite.
func TestPgBouncerConformance(t *testing.T) {
	t.Parallel()
	for _, d := range []pgDriver{drivers[3], drivers[4], drivers[6]} {
		cell := d.cell(d.name)
		cell.Setup = func(t *testing.T, dsn string) string {
			t.Helper()
			return startBouncer(t, dsn, "transaction", 4)
		}
		run(t, cell)
	}
}

// Existing code inside a handler also works through PgBouncer, because savepoints need only the transaction's
// connection.
func TestWaysOfWritingInsideAHandlerThroughPgBouncer(t *testing.T) {
	t.Parallel()
	follow, err := followPrepared()
	requireNil(t, err)
	var without []string
	if follow == "" {
		without = []string{preparedSession}
	}
	for _, d := range []pgDriver{drivers[3], drivers[6]} {
		t.Run(d.name, func(t *testing.T) {
			t.Parallel()
			dsn := gormtest.DSN(t)
			db := open(t, d.dialector(startBouncer(t, dsn, "transaction", 10)), gorm.Config{NowFunc: noTime})
			requireNil(t, db.Use(idempotency.New(idempotency.Config{})))
			runWays(t, dsn, db, without...)
		})
	}
}

// Statement mode does not support transactions. PgBouncer rejects the first BEGIN.
func TestPgBouncerStatementModeIsRefused(t *testing.T) {
	t.Parallel()
	for _, d := range []pgDriver{drivers[3], drivers[6]} {
		direct := gormtest.DSN(t)
		db := open(t, d.dialector(startBouncer(t, direct, "statement", 2)), gorm.Config{})
		requireNil(t, db.Use(idempotency.New(idempotency.Config{})))
		_, err := idempotency.Do(db, "s", "evt", nil, unwanted(t))
		requireNoVerdict(t, err)
		if !strings.HasPrefix(err.Error(), "idempotency: begin: ") {
			t.Errorf("%s: error %v", d.name, err)
		}
		requireQuery(t, connect(t, direct), "0", "SELECT count(*) FROM idempotency_keys")
	}
}
