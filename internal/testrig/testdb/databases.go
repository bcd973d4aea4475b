package testdb

import (
	"database/sql"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"
	_ "modernc.org/sqlite" // Registers the driver "sqlite", which needs no cgo.

	"github.com/gorm-idempotency/idempotency/internal/tempdb/pgtemplate"
	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// Database is a kind of database that tests run on.
type Database struct {
	// Name is the name of its GORM dialect.
	Name string
	// DSN creates a migrated database that only the calling test uses.
	DSN func(t testing.TB) string
	// InboxDSN is DSN with the inbox table.
	InboxDSN func(t testing.TB) string
	// Dialector returns the GORM driver for a DSN.
	Dialector func(dsn string) gorm.Dialector
	// PoolDialector returns the GORM driver for an open pool.
	PoolDialector func(pool gorm.ConnPool) gorm.Dialector
	// SerialKey is the column definition of a generated primary key.
	SerialKey string
	// ShortLockWait is a statement that makes the session's lock waits time out quickly.
	ShortLockWait string

	capabilities []Capability
}

var databases = map[string]Database{
	"postgres": {
		Name:          "postgres",
		DSN:           postgresCreator(),
		InboxDSN:      postgresCreator(migrations.WithInbox()),
		Dialector:     postgresDialector,
		PoolDialector: func(pool gorm.ConnPool) gorm.Dialector { return postgres.New(postgres.Config{Conn: pool}) },
		SerialKey:     "bigserial PRIMARY KEY",
		ShortLockWait: "SET lock_timeout = '100ms'",
		capabilities: []Capability{
			PostgreSQL, RowLocks, Server, AbortOnError, IsolationLevels, DeferredConstraints, LegacySchemas,
			SweepSkipsReferencedKeys,
		},
	},
	"mysql": {
		Name:          "mysql",
		DSN:           mysqlCreator(),
		InboxDSN:      mysqlCreator(migrations.WithInbox()),
		Dialector:     mysql.Open,
		PoolDialector: func(pool gorm.ConnPool) gorm.Dialector { return mysql.New(mysql.Config{Conn: pool}) },
		SerialKey:     "bigint AUTO_INCREMENT PRIMARY KEY",
		ShortLockWait: "SET innodb_lock_wait_timeout = 1",
		capabilities:  []Capability{MySQL, RowLocks, Server, IsolationLevels, SharedAdmin},
	},
	"sqlite": {
		Name:          "sqlite",
		DSN:           sqliteCreator(),
		InboxDSN:      sqliteCreator(migrations.WithInbox()),
		Dialector:     sqliteDialector,
		PoolDialector: func(pool gorm.ConnPool) gorm.Dialector { return &sqlite.Dialector{Conn: pool} },
		SerialKey:     "integer PRIMARY KEY",
		ShortLockWait: "PRAGMA busy_timeout = 100",
		capabilities:  []Capability{SQLite, DeferredConstraints, SharedAdmin},
	},
}

// FirstInboxDSN is InboxDSN with only the inbox's first migration, so that its table has no ordering keys.
func (d Database) FirstInboxDSN(t testing.TB) string {
	t.Helper()
	driver := d.Name
	dropIndexes := []string{"DROP INDEX idx_idempotency_keys_inbox_order", "DROP INDEX idx_idempotency_keys_inbox_running"}
	switch {
	case d.Has(PostgreSQL):
		driver = "pgx"
	case d.Has(MySQL):
		dropIndexes = []string{"ALTER TABLE idempotency_keys_inbox DROP KEY ordering, DROP KEY running"}
	}
	dsn := d.InboxDSN(t)
	for _, statement := range dropIndexes {
		execute(t, driver, dsn, statement)
	}
	for _, column := range []string{"ordering_key", "ordering_position", "held_until"} {
		execute(t, driver, dsn, "ALTER TABLE idempotency_keys_inbox DROP COLUMN "+column)
	}
	execute(t, driver, dsn, "DELETE FROM idempotency_goose_version_inbox WHERE version_id > 1001")
	return dsn
}

// postgresDialector returns pgx. With IDEMPOTENCY_TEST_PIPELINE=on it pipelines, which must not change any result.
func postgresDialector(dsn string) gorm.Dialector {
	if os.Getenv("IDEMPOTENCY_TEST_PIPELINE") == "on" {
		return pipeline.Open(dsn)
	}
	return postgres.Open(dsn)
}

func sqliteDialector(dsn string) gorm.Dialector {
	return &sqlite.Dialector{DriverName: "sqlite", DSN: dsn}
}

// creator creates a migrated database for a test, and returns its DSN.
type creator func(t testing.TB) string

// postgresCreator copies a template. Unlike gormtest.DSN, it reuses the connections that create and drop the copies.
func postgresCreator(options ...migrations.Option) creator {
	const maxIdle = 4
	open := sync.OnceValues(func() (*pgtemplate.Template, error) { return pgtemplate.Open(testpg.ServerDSN(), maxIdle, options...) })
	return func(t testing.TB) string {
		t.Helper()
		testpg.Require(t)
		template, err := open()
		if err != nil {
			t.Fatalf("prepare the test server (IDEMPOTENCY_TEST_DSN): %v", err)
		}
		name, err := template.Copy()
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			if err := template.Drop(name); err != nil {
				t.Logf("could not drop database %s: %v", name, err)
			}
		})
		return template.DSN(name)
	}
}

func mysqlCreator(options ...migrations.Option) creator {
	return func(t testing.TB) string {
		t.Helper()
		return migrated(t, "mysql", mysqlserver.DSN(t), options...)
	}
}

// sqliteCreator migrates the first file, and copies it for later tests.
func sqliteCreator(options ...migrations.Option) creator {
	const settings = "?_pragma=busy_timeout(20000)&_pragma=journal_mode(WAL)&_pragma=foreign_keys(on)&_pragma=synchronous(OFF)"
	var (
		mu       sync.Mutex
		template []byte
	)
	return func(t testing.TB) string {
		t.Helper()
		mu.Lock()
		defer mu.Unlock()
		path := filepath.Join(t.TempDir(), "test.db")
		var err error
		if template == nil {
			migrated(t, "sqlite", path+settings, options...)
			template, err = os.ReadFile(filepath.Clean(path))
		} else {
			err = os.WriteFile(path, template, 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
		return path + settings
	}
}

func migrated(t testing.TB, driver, dsn string, options ...migrations.Option) string {
	t.Helper()
	pool, err := sql.Open(driver, dsn)
	if err != nil {
		t.Fatal(err)
	}
	defer pool.Close()
	if err := migrations.Up(t.Context(), pool, options...); err != nil {
		t.Fatal(err)
	}
	return dsn
}
