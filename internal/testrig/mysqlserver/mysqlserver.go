// Package mysqlserver starts MySQL or MariaDB for tests. It imports only the standard library and memdir.
//
// It uses the binaries in PATH, or in the directory named by IDEMPOTENCY_MYSQL: mysqld or mariadbd, mysql or mariadb,
// and mariadb-install-db. The server listens on a socket that only its own account and root can access, and keeps its
// files in a temporary directory. It stops and its files are removed when [Server.Stop] returns, or when the process
// that started it ends for any reason, including os.Exit, a panic, an interrupt or SIGKILL.
package mysqlserver

import (
	"bufio"
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/tempdb/memdir"
)

// sharedServer returns the server that all tests in this process share. It trades durability for speed.
// Its files are in memory if possible: no option stops all of its waits for the disk, so a busy disk would stall every test.
var sharedServer = sync.OnceValues(func() (*Server, error) {
	return startIn(memdir.OrTemp(), []string{"--innodb-flush-method=nosync", "--innodb-flush-log-at-trx-commit=0", "--skip-log-bin"})
})

// DSN returns the DSN of a new database for the test, on a server that all tests of this process share.
func DSN(t testing.TB) string {
	t.Helper()
	server, err := sharedServer()
	if err != nil {
		t.Fatal(err)
	}
	dsn, err := server.Create()
	if err != nil {
		t.Fatal(err)
	}
	return dsn
}

// Server is a running MySQL or MariaDB.
type Server struct {
	client, socket string
	input          io.WriteCloser
	output         *bufio.Reader
	stop           func() error
}

// running keeps started servers reachable. Otherwise the garbage collector would close the input pipe of an
// unreferenced Server, and stop it while it is in use.
var running sync.Map

// supervisorScript creates the server's files. Each line of input then alternately starts or kills the server. A
// start line holds additional options. The script prints the socket path after a start, and "killed" after a kill. It
// stops the server when the input is closed. It ignores signals sent to the process group, such as a terminal's
// interrupt.
const supervisorScript = `
set -e
trap '' HUP INT PIPE QUIT TERM
server=$1 client=$2 install=$3 parent=$4; shift 4
advice="not found: install MariaDB (apt install mariadb-server), or set IDEMPOTENCY_MYSQL to the directory of the MySQL or MariaDB binaries"
: "${server:?$advice}" "${client:?$advice}"
dir=$(mktemp -d "$parent/mysql-XXXXXX")
trap 'if [ "$!" ]; then kill -9 $! || :; wait; fi; rm -r "$dir"' EXIT
set -- --no-defaults --datadir="$dir/data" --tmpdir="$dir" "$@"
if [ "$(id -u)" = 0 ]; then # The server does not run as root.
	account=$(id -un mysql || echo nobody)
	chown "$account" "$dir"
	set -- "$@" --user="$account"
fi
case $("$server" --version) in
*MariaDB*) "${install:?$advice}" "$@" --auth-root-authentication-method=normal --skip-test-db >&2 ;;
*) "$server" "$@" --initialize-insecure ;;
esac
while read -r extra; do
	"$server" "$@" --socket="$dir/socket" --skip-networking --loose-mysqlx=OFF $extra >&2 &
	until [ -S "$dir/socket" ]; do kill -0 $! || exit; sleep 0.1; done
	"$client" --no-defaults --user=root --socket="$dir/socket" --execute='SET @ready = 1' || exit
	echo "$dir/socket"
	read _ || break
	kill -9 $!
	wait $! || rm "$dir/socket"
	echo killed
done`

// Start starts a server with the given options, such as "--max-connections=60", and returns when it accepts
// connections. Without options, the server has its default durability.
func Start(options ...string) (*Server, error) { return startIn(os.TempDir(), options) }

// startIn is like [Start], with the server's files under parent.
func startIn(parent string, options []string) (*Server, error) {
	s, err := newServer(parent, options)
	if err != nil {
		return nil, err
	}
	return s, s.launch()
}

// newServer creates a server's files under parent in the background, without starting the server.
func newServer(parent string, options []string) (*Server, error) {
	server := findBinary("mysqld", "mariadbd", "/usr/sbin/mariadbd") // On Debian, /usr/sbin is not in a user's PATH.
	return newServerFrom(server, parent, options)
}

// newServerFrom is like newServer for the given server binary.
func newServerFrom(server, parent string, options []string) (*Server, error) {
	client := findBinary("mysql", "mariadb")
	install := findBinary("mariadb-install-db")
	command := exec.Command("/bin/sh", append([]string{"-c", supervisorScript, "mysqllocal", server, client, install, parent}, options...)...)
	command.Env = append(os.Environ(), "TZ=UTC")
	var stderr strings.Builder
	command.Stderr = &stderr
	input, inputErr := command.StdinPipe()
	output, outputErr := command.StdoutPipe()
	if err := errors.Join(inputErr, outputErr, command.Start()); err != nil {
		return nil, err
	}
	s := &Server{client: client, input: input, output: bufio.NewReader(output)}
	s.stop = sync.OnceValue(func() error {
		running.Delete(s)
		_ = input.Close()
		_, _ = io.Copy(io.Discard, output) // This returns when the process exits.
		if err := command.Wait(); err != nil {
			return fmt.Errorf("MySQL: %w: %s", err, stderr.String())
		}
		return nil
	})
	running.Store(s, nil)
	return s, nil
}

// findBinary returns the path of the first of the named binaries that exists, or "".
func findBinary(names ...string) string {
	for _, name := range names {
		if found, err := exec.LookPath(filepath.Join(os.Getenv("IDEMPOTENCY_MYSQL"), name)); err == nil {
			return found
		}
	}
	return ""
}

// launch starts the server with additional options, which must not contain spaces, and waits until it accepts
// connections.
func (s *Server) launch(options ...string) error {
	socket, err := s.request(strings.Join(options, " "))
	if s.socket == "" { // It never changes, and other goroutines may read it during a restart.
		s.socket = socket
	}
	return err
}

// kill kills the server and keeps its files.
func (s *Server) kill() error {
	_, err := s.request("")
	return err
}

// request sends a line to supervisorScript, and returns its response.
func (s *Server) request(line string) (string, error) {
	_, _ = fmt.Fprintln(s.input, line) // If the script has exited, the read fails.
	response, err := s.output.ReadString('\n')
	if err != nil {
		return "", cmp.Or(s.Stop(), err)
	}
	return strings.TrimSpace(response), nil
}

// run runs statements as root, and returns their output without column names.
func (s *Server) run(statements string) (string, error) {
	command := exec.Command(s.client, "--no-defaults", "--user=root", "--socket="+s.socket, "--skip-column-names", "--execute="+statements)
	output, err := command.CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%s: %w: %s", statements, err, output)
	}
	return strings.TrimSpace(string(output)), nil
}

// Create creates a database and returns its DSN for github.com/go-sql-driver/mysql.
func (s *Server) Create() (dsn string, err error) {
	name, err := s.createDatabase()
	if err != nil {
		return "", err
	}
	return s.dsn(name), nil
}

func (s *Server) createDatabase() (name string, err error) {
	name = "test_" + strings.ToLower(rand.Text())
	// Distributions configure utf8mb4, but some builds default to latin1.
	_, err = s.run("CREATE DATABASE " + name + " CHARACTER SET utf8mb4")
	return name, err
}

func (s *Server) dsn(database string) string {
	return fmt.Sprintf("root@unix(%s)/%s?parseTime=true", s.socket, database)
}

// Crash kills the server and restarts it with the same files and socket.
func (s *Server) Crash() error {
	if err := s.kill(); err != nil {
		return err
	}
	return s.launch()
}

// Stop stops the server, even if clients are connected, and removes its files. Later calls return the first call's
// result.
func (s *Server) Stop() error { return s.stop() }
