package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"

	"github.com/gorm-idempotency/idempotency/internal/tooling/dsn"
)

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

// prepareFile checks that a file is a database that allows the needed access. For readWriteCreate, it creates the file
// if it is missing.
//
// It must run before SQLite opens the file, because closing a file releases all of the process's POSIX locks on it.
func prepareFile(file dsn.SQLite, need access) error {
	if file.ReadOnly && need != readOnly {
		return errReadOnlyDSN
	}
	if need == readWriteCreate {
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
	case need != readOnly:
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
	var pathErr *fs.PathError
	if errors.As(err, &pathErr) {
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
