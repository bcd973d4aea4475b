package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/url"

	"gorm.io/gorm"
	"modernc.org/sqlite"
	sqlite3 "modernc.org/sqlite/lib"

	"github.com/gorm-idempotency/idempotency/internal/tooling/dsn"
)

// openSQLite opens the file that a DSN names, and checks that it is a usable database.
func openSQLite(ctx context.Context, text string, need access) (*sql.DB, gorm.Dialector, error) {
	file, err := dsn.ParseSQLite(text)
	if err != nil {
		return nil, nil, err
	}
	if err := prepareFile(file, need); err != nil {
		return nil, nil, fmt.Errorf("open the SQLite database %s: %w", displayPath(file.Path), err)
	}
	pool, err := sql.Open("sqlite", sqliteURI(file, need))
	if err != nil {
		return nil, nil, err
	}

	// SQLite does not read the file until a statement needs the schema.
	if _, err := pool.ExecContext(ctx, "SELECT 1 FROM sqlite_schema LIMIT 1"); err != nil {
		_ = pool.Close()
		return nil, nil, fmt.Errorf("open the SQLite database %s: %w", displayPath(file.Path), explainSQLiteError(err))
	}
	return pool, sqliteDialector{pool: pool}, nil
}

// sqliteURI returns the DSN for the driver. Its mode never lets SQLite create the file.
func sqliteURI(file dsn.SQLite, need access) string {
	parameters := url.Values{"mode": {"rw"}}
	parameters.Add("_pragma", fmt.Sprintf("busy_timeout(%d)", file.BusyTimeout.Milliseconds()))
	parameters.Add("_pragma", fmt.Sprintf("foreign_keys(%t)", file.ForeignKeys))
	if file.VFS != "" {
		parameters.Set("vfs", file.VFS)
	}
	if file.Immutable {
		parameters.Set("immutable", "1")
	}

	if need == readOnly {
		parameters.Add("_pragma", "query_only(true)")
		// A connection with mode=rw would checkpoint an existing write-ahead log when it closes. If there is none, a
		// connection with mode=ro would create one and leave it behind.
		if hasWAL(file.Path) {
			parameters.Set("mode", "ro")
		}
	} else {
		parameters.Set("_txlock", "immediate") // A transaction that has read cannot wait for another writer.
	}
	return "file:" + url.PathEscape(file.Path) + "?" + parameters.Encode()
}

// explainSQLiteError adds the cause to SQLite errors whose text omits it. It returns other errors unchanged.
func explainSQLiteError(err error) error {
	var sqliteErr *sqlite.Error
	if !errors.As(err, &sqliteErr) {
		return err
	}
	switch sqliteErr.Code() {
	case sqlite3.SQLITE_BUSY:
		return fmt.Errorf("%w; another process holds the lock: retry, or wait longer by adding ?_busy_timeout=60000 to the DSN", err)
	case sqlite3.SQLITE_READONLY_DIRECTORY, sqlite3.SQLITE_CANTOPEN:
		return fmt.Errorf("%w; SQLite needs write access to the database's directory and to its -wal and -shm files: "+
			"run the command as the application's user", err)
	}
	return err
}
