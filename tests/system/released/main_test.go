// Package released tests backward compatibility: programs, command lines, tables and running processes of released
// versions must keep working.
//
// It may import the library's public packages, its test servers, database drivers and Go analysis tools.
package released

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"golang.org/x/sync/errgroup"

	"github.com/gorm-idempotency/idempotency/gormtest"
)

const module = "github.com/gorm-idempotency/idempotency"

// version is a release or the current checkout, with the directories of its source and its binaries.
type version struct{ name, source, binDir string }

// These are the versions under test. released is in the order of released.txt, from oldest to newest.
var (
	released []version
	head     version
)

// TestMain unpacks and builds each version once.
func TestMain(m *testing.M) {
	dir, err := os.MkdirTemp("", "released")
	if err == nil {
		err = build(dir)
	}
	status := 1
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
	} else {
		status = m.Run()
	}
	_ = os.RemoveAll(dir)
	os.Exit(status)
}

// unpackScript extracts the source of a released version.
const unpackScript = `
mkdir -p "$source"
git -C ../../.. archive --output "$source.tar" "$name" || {
	echo "Could not extract release $name. If this clone lacks it, run: git fetch --unshallow --tags" >&2
	exit 1
}
tar -x -f "$source.tar" -C "$source"
`

// buildScript compiles the worker and the CLI. Every version is built with a copy of this module's go.mod that points
// to the version's sources, so their dependencies are compiled only once. -mod=mod raises the requirements of the copy
// for a version that needs newer ones.
const buildScript = `
mkdir -p "$programs"
cp ../go.mod "$programs.mod"
cat ../go.sum "$source/go.sum" > "$programs.sum"
go mod edit -replace "` + module + `=$source" "$programs.mod"
go build -mod=mod -modfile "$programs.mod" -tags "$tags" -ldflags "-s -w" -o "$programs" ./worker ` + module + `/cmd/idempotency
`

func build(dir string) error {
	names, err := os.ReadFile("released.txt")
	if err != nil {
		return err
	}
	checkout, err := filepath.Abs("../../..")
	if err != nil {
		return err
	}
	var group errgroup.Group
	start := func(v version, script string) {
		command := exec.Command("sh", "-ec", script)
		command.Env = append(os.Environ(), "name="+v.name, "source="+v.source, "programs="+v.binDir, "tags="+v.buildTags())
		group.Go(func() error {
			_, err := output(command)
			return err
		})
	}
	head = version{name: "the checkout", source: checkout, binDir: filepath.Join(dir, "current")}
	start(head, buildScript)
	for _, name := range strings.Fields(string(names)) {
		v := version{name: name, source: filepath.Join(dir, name, "source"), binDir: filepath.Join(dir, name, "programs")}
		released = append(released, v)
		start(v, unpackScript+buildScript)
	}
	return group.Wait()
}

// output runs a command and returns its standard output. The error includes its standard error.
func output(command *exec.Cmd) (string, error) {
	printed, err := command.Output()
	var exit *exec.ExitError
	if errors.As(err, &exit) {
		err = fmt.Errorf("%s%w", exit.Stderr, err)
	}
	return string(printed), err
}

// readFiles returns the contents of a version's files that match the patterns, by file name.
func readFiles(t *testing.T, v version, patterns ...string) map[string]string {
	t.Helper()
	texts := make(map[string]string)
	for _, pattern := range patterns {
		names, err := fs.Glob(os.DirFS(v.source), pattern)
		requireNoError(t, err)
		for _, name := range names {
			text, err := os.ReadFile(filepath.Join(v.source, name))
			requireNoError(t, err)
			texts[name] = string(text)
		}
	}
	return texts
}

// connect creates a migrated database, runs the statements in it, and returns a connection.
func connect(t *testing.T, statements string) *pgx.Conn {
	t.Helper()
	conn, err := pgx.Connect(t.Context(), gormtest.DSN(t))
	requireNoError(t, err)
	t.Cleanup(func() { _ = conn.Close(t.Context()) })
	_, err = conn.Exec(t.Context(), statements)
	requireNoError(t, err)
	return conn
}

func requireNoError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
