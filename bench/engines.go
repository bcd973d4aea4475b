package main

import (
	"context"
	"net/url"
	"os"
	"path/filepath"

	"gorm.io/driver/postgres"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"
	_ "modernc.org/sqlite" // Registers the driver "sqlite", which needs no cgo.

	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// product is a database system, together with the driver that the benchmarks use for it.
type product struct {
	// id selects the product on the command line.
	id string
	// name is the product's name in tables.
	name string
	// embedded is set if the database runs in this process, so there is no network.
	embedded bool
	// findBinary returns the path of the server, or "". It is nil for a product that needs no installation.
	findBinary func() string
	start      func(*bench) (engine, error)
	// versionQuery returns the version number.
	versionQuery string
	sql          keySQL
}

func (p product) installed() bool { return p.findBinary == nil || p.findBinary() != "" }

const (
	postgresVersion = `SELECT split_part(current_setting('server_version'), ' ', 1)`
	mysqlVersion    = `SELECT SUBSTRING_INDEX(VERSION(), '-', 1)`
	sqliteVersion   = `SELECT sqlite_version()`
)

var products = []product{
	{id: "postgres", name: "PostgreSQL", start: startPostgres, versionQuery: postgresVersion, sql: postgresSQL},
	{id: "mysql", name: "MySQL", findBinary: mysqlserver.FindMySQL, start: startMySQL, versionQuery: mysqlVersion, sql: mysqlSQL},
	{id: "mariadb", name: "MariaDB", findBinary: mysqlserver.FindMariaDB, start: startMariaDB, versionQuery: mysqlVersion, sql: mysqlSQL},
	{id: "sqlite-cgo", name: "SQLite with cgo", embedded: true, start: startCgoSQLite, versionQuery: sqliteVersion, sql: sqliteSQL},
	{id: "sqlite-go", name: "SQLite in pure Go", embedded: true, start: startGoSQLite, versionQuery: sqliteVersion, sql: sqliteSQL},
}

// engine is a running product.
type engine interface {
	// create creates an empty database. Only the database that was created last is in use.
	create(durability commits) (location, error)
	stop() error
}

// commits specifies whether a commit waits for the disk.
type commits int

const (
	asynchronous commits = iota
	durable
)

// location specifies how to connect to a database.
type location struct {
	// address is the server's host and port. It is empty for an embedded database.
	address string
	// dialector opens the database with the driver's defaults, at the server's address or that of a proxy.
	dialector func(address string) gorm.Dialector
	// pipelined is like dialector, but uses pipeline.Open. It is nil except on PostgreSQL.
	pipelined func(address string) gorm.Dialector
}

// postgresEngine uses the server that all benchmarks share.
type postgresEngine struct{ server *server }

func startPostgres(b *bench) (engine, error) {
	shared, err := b.postgres()
	return postgresEngine{server: shared}, err
}

func (e postgresEngine) create(c commits) (location, error) {
	dsn, err := e.server.createEmpty(context.Background())
	if err != nil {
		return location{}, err
	}
	direct, err := url.Parse(dsn)
	if err != nil {
		return location{}, err
	}
	if c == durable {
		query := direct.Query()
		query.Set("synchronous_commit", "on")
		direct.RawQuery = query.Encode()
	}
	dsnAt := func(address string) string {
		redirected := *direct
		redirected.Host = address
		return redirected.String()
	}
	return location{
		address:   direct.Host,
		dialector: func(address string) gorm.Dialector { return postgres.Open(dsnAt(address)) },
		pipelined: func(address string) gorm.Dialector { return pipeline.Open(dsnAt(address)) },
	}, nil
}

func (postgresEngine) stop() error { return nil }

// sqliteEngine keeps its databases in a temporary directory.
type sqliteEngine struct {
	dir    string
	driver string
	// parameters are the DSN's parameters, up to the value of the synchronous pragma.
	parameters string
}

func startCgoSQLite(*bench) (engine, error) {
	return startSQLite("sqlite3", "?_txlock=immediate&_journal_mode=WAL&_synchronous=")
}

func startGoSQLite(*bench) (engine, error) {
	return startSQLite("sqlite", "?_txlock=immediate&_pragma=busy_timeout(5000)&_pragma=journal_mode(WAL)&_pragma=synchronous=")
}

func startSQLite(driver, parameters string) (engine, error) {
	dir, err := os.MkdirTemp("", "bench-sqlite-")
	return sqliteEngine{dir: dir, driver: driver, parameters: parameters}, err
}

func (e sqliteEngine) create(c commits) (location, error) {
	synchronous := "NORMAL"
	if c == durable {
		synchronous = "FULL"
	}
	dsn := "file:" + filepath.Join(e.dir, newDatabaseName()) + e.parameters + synchronous
	return location{dialector: func(string) gorm.Dialector { return &sqlite.Dialector{DriverName: e.driver, DSN: dsn} }}, nil
}

func (e sqliteEngine) stop() error { return os.RemoveAll(e.dir) }
