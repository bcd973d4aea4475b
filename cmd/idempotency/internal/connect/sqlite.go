package connect

import (
	"bytes"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"strconv"

	"gorm.io/gorm"
	"gorm.io/gorm/callbacks"
	"gorm.io/gorm/clause"
	"gorm.io/gorm/logger"
	gormmigrator "gorm.io/gorm/migrator"
	"gorm.io/gorm/schema"
	"modernc.org/sqlite"
	sqlite3 "modernc.org/sqlite/lib"

	"github.com/gorm-idempotency/idempotency/internal/dsn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// openSQLite opens the file that a DSN names, and checks that it is a usable database.
func openSQLite(ctx context.Context, text string, need Access) (*sql.DB, gorm.Dialector, error) {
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
		return nil, nil, fmt.Errorf("open the SQLite database %s: %w", displayPath(file.Path), ExplainSQLiteError(err))
	}
	return pool, sqliteDialector{pool: pool}, nil
}

// sqliteURI returns the DSN for the driver. Its mode never lets SQLite create the file.
func sqliteURI(file dsn.SQLite, need Access) string {
	parameters := url.Values{"mode": {"rw"}}
	parameters.Add("_pragma", fmt.Sprintf("busy_timeout(%d)", file.BusyTimeout.Milliseconds()))
	parameters.Add("_pragma", fmt.Sprintf("foreign_keys(%t)", file.ForeignKeys))
	if file.VFS != "" {
		parameters.Set("vfs", file.VFS)
	}
	if file.Immutable {
		parameters.Set("immutable", "1")
	}

	if need == ReadOnly {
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

// ExplainSQLiteError adds the cause to SQLite errors whose text omits it. It returns other errors unchanged.
func ExplainSQLiteError(err error) error {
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

// These are the reasons why a file cannot be opened. SQLite reports most of them as "unable to open database file".
var (
	errNoFile       = errors.New(`the file does not exist; check the path, or create a new database with "idempotency migrate up --create"`)
	errNoDirectory  = errors.New("its directory does not exist")
	errDirectory    = errors.New("it is a directory; specify the database file")
	errNotADatabase = errors.New("the file is not a SQLite database, or it is encrypted")
	errReadOnlyDSN  = errors.New("this command writes, but the DSN is read-only; remove mode=ro, immutable or query_only from it")
	errReadOnlyFile = errors.New("this command writes, but the file is read-only for this user")

	errReadOnlyWAL = errors.New("the file is read-only for this user and in WAL mode, so reading it would leave -wal and -shm files " +
		"that block the application's writes; run the command as the application's user, " +
		"or add ?immutable=1 to the DSN if no process is using the file")
)

// prepareFile checks that a file is a database that allows the needed access. For ReadWriteCreate, it creates the file
// if it is missing.
//
// It must run before SQLite opens the file, because closing a file releases all of the process's POSIX locks on it.
func prepareFile(file dsn.SQLite, need Access) error {
	if file.ReadOnly && need != ReadOnly {
		return errReadOnlyDSN
	}
	if need == ReadWriteCreate {
		if err := createFile(file.Path); err != nil {
			return err
		}
	}
	header, err := readHeader(file.Path)
	if err != nil {
		return err
	}
	if !header.isDatabase() {
		return errNotADatabase
	}

	writeErr := checkWritable(file.Path)
	switch {
	case writeErr == nil:
		return nil
	case need != ReadOnly:
		return fmt.Errorf("%w: %w", errReadOnlyFile, writeErr)
	case header.usesWAL() && !hasWAL(file.Path) && !file.Immutable:
		return errReadOnlyWAL
	}
	return nil
}

// createFile creates an empty database, unless the path exists.
func createFile(path string) error {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644) //nolint:gosec // SQLite uses these permissions too.
	switch {
	case errors.Is(err, fs.ErrExist):
		return nil
	case errors.Is(err, fs.ErrNotExist):
		return errNoDirectory
	case err != nil:
		return withoutPath(err)
	}
	return file.Close()
}

// fileHeader is the start of a file. See https://www.sqlite.org/fileformat.html#the_database_header.
type fileHeader []byte

const (
	headerMagic       = "SQLite format 3\x00"
	readVersionOffset = 19
	readVersionWAL    = 2
)

func readHeader(path string) (fileHeader, error) {
	info, err := os.Stat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, errNoFile
	case err != nil:
		return nil, withoutPath(err)
	case info.IsDir():
		return nil, errDirectory
	case !info.Mode().IsRegular(): // Opening a named pipe would block.
		return nil, errNotADatabase
	}
	file, err := os.Open(path) //nolint:gosec // The user specifies the path.
	if err != nil {
		return nil, withoutPath(err)
	}
	defer file.Close()
	return io.ReadAll(io.LimitReader(file, readVersionOffset+1))
}

// isDatabase is true for an empty file, which is a database without tables. SQLite would also accept a file of one
// byte, and overwrite it.
func (h fileHeader) isDatabase() bool { return len(h) == 0 || bytes.HasPrefix(h, []byte(headerMagic)) }

func (h fileHeader) usesWAL() bool {
	return len(h) > readVersionOffset && h[readVersionOffset] == readVersionWAL
}

func checkWritable(path string) error {
	file, err := os.OpenFile(path, os.O_RDWR, 0) //nolint:gosec // The user specifies the path.
	if err != nil {
		return withoutPath(err)
	}
	return file.Close()
}

// hasWAL reports whether a database has a write-ahead log, which SQLite keeps next to the target of a symbolic link.
func hasWAL(path string) bool {
	target, err := filepath.EvalSymlinks(path)
	return err == nil && exists(target+"-wal")
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// withoutPath removes the path from an error of package os, for a message that already has it.
func withoutPath(err error) error {
	if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
		return pathErr.Err
	}
	return err
}

// displayPath returns the quoted absolute path, because a wrong working directory is a common mistake.
func displayPath(path string) string {
	if absolute, err := filepath.Abs(path); err == nil {
		path = absolute
	}
	return strconv.Quote(path)
}

// sqliteDialector is a GORM dialector for an open SQLite pool. It is enough for the library, which builds its own SQL.
//
// gorm.io/driver/sqlite imports mattn/go-sqlite3, so installing the CLI would compile a second SQLite with cgo.
type sqliteDialector struct{ pool *sql.DB }

func (sqliteDialector) Name() string { return "sqlite" }

func (d sqliteDialector) Initialize(db *gorm.DB) error {
	db.ConnPool = d.pool
	callbacks.RegisterDefaultCallbacks(db, &callbacks.Config{})
	return nil
}

func (d sqliteDialector) Migrator(db *gorm.DB) gorm.Migrator {
	return gormmigrator.Migrator{Config: gormmigrator.Config{DB: db, Dialector: d}}
}

func (sqliteDialector) DataTypeOf(field *schema.Field) string { return string(field.DataType) }

func (sqliteDialector) DefaultValueOf(*schema.Field) clause.Expression {
	return clause.Expr{SQL: "NULL"}
}

func (sqliteDialector) BindVarTo(writer clause.Writer, _ *gorm.Statement, _ any) {
	_ = writer.WriteByte('?') // GORM's writers never fail.
}

func (sqliteDialector) QuoteTo(writer clause.Writer, name string) {
	_, _ = writer.WriteString(store.QuoteName(name))
}

func (sqliteDialector) Explain(statement string, args ...any) string {
	return logger.ExplainSQL(statement, nil, "'", args...)
}
