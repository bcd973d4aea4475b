package queuetest

import (
	"crypto/rand"
	"database/sql"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/go-sql-driver/mysql"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/tempdb/pgserver"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// OpenStoppable returns a new database of the enclosing testdb.Each. stop makes it unavailable until restart is called.
func OpenStoppable(t *testing.T, config idempotency.Config) (db *gorm.DB, stop func() (restart func())) {
	t.Helper()
	database := newStoppableDatabase(t)
	return openDSN(t, database.dsn, config), database.stop
}

// stoppableDatabase is a migrated database that only one test uses.
type stoppableDatabase struct {
	dsn string

	// stop makes the database unavailable until restart is called.
	stop func() (restart func())
}

func newStoppableDatabase(t *testing.T) stoppableDatabase {
	t.Helper()
	switch testdb.Of(t).Name {
	case "mysql":
		return stoppableMySQL(t)
	case "sqlite":
		return stoppableSQLite(t)
	default:
		return stoppablePostgres(t)
	}
}

// stoppablePostgres shuts a server down, and restarts it on the same files. A proxy hides that the port changes.
func stoppablePostgres(t *testing.T) stoppableDatabase {
	t.Helper()
	// The server may run as another user, who cannot access t.TempDir.
	dataDir := filepath.Join(os.TempDir(), "queuetest-"+rand.Text())
	t.Cleanup(func() { _ = os.RemoveAll(dataDir) })
	options := pgserver.Options{Environment: []string{"EP_DATA_DIR=" + dataDir, "EP_PASSWORD=" + rand.Text()}}

	var server *pgserver.Server
	start := func() *url.URL {
		started, err := pgserver.Start(t.Context(), options)
		Must(t, err)
		t.Cleanup(func() { _ = started.Stop() })
		server = started
		address, err := url.Parse(started.DSN("postgres"))
		Must(t, err)
		return address
	}
	address := start()
	proxy, err := faultproxy.Start("tcp", address.Host)
	Must(t, err)
	t.Cleanup(func() { _ = proxy.Close() })
	address.Host = net.JoinHostPort("127.0.0.1", strconv.Itoa(int(proxy.Port())))
	migrate(t, "pgx", address.String())

	stop := func() func() {
		Must(t, server.Stop())
		proxy.Forward("unix", filepath.Join(t.TempDir(), "absent")) // Another test may take the old port.
		return func() { proxy.Forward("tcp", start().Host) }
	}
	return stoppableDatabase{dsn: address.String(), stop: stop}
}

// stoppableMySQL kills a server. That restarts it immediately, so clients use a link to its socket, which is removed.
func stoppableMySQL(t *testing.T) stoppableDatabase {
	t.Helper()
	server, err := mysqlserver.Start("--innodb-flush-log-at-trx-commit=2", "--skip-log-bin") // Commits survive a kill.
	Must(t, err)
	t.Cleanup(func() { _ = server.Stop() })
	dsn, err := server.Create()
	Must(t, err)
	migrate(t, "mysql", dsn)

	config, err := mysql.ParseDSN(dsn)
	Must(t, err)
	socket := config.Addr
	config.Addr = socket + "-link"
	link := func() { Must(t, os.Symlink(socket, config.Addr)) }
	link()

	stop := func() func() {
		Must(t, os.Remove(config.Addr))
		Must(t, server.Crash())
		return link
	}
	return stoppableDatabase{dsn: config.FormatDSN(), stop: stop}
}

// stoppableSQLite holds the write lock.
func stoppableSQLite(t *testing.T) stoppableDatabase {
	t.Helper()
	dsn := testdb.Of(t).DSN(t)
	stop := func() func() {
		pool, err := sql.Open("sqlite", dsn+"&_txlock=immediate")
		Must(t, err)
		t.Cleanup(func() { _ = pool.Close() })
		tx, err := pool.BeginTx(t.Context(), nil)
		Must(t, err)
		return func() { Must(t, tx.Rollback()) }
	}
	// The consumers must fail instead of waiting for the lock.
	return stoppableDatabase{dsn: strings.Replace(dsn, "busy_timeout(20000)", "busy_timeout(200)", 1), stop: stop}
}

func migrate(t *testing.T, driver, dsn string) {
	t.Helper()
	pool, err := sql.Open(driver, dsn)
	Must(t, err)
	defer pool.Close()
	Must(t, migrations.Up(t.Context(), pool))
}
