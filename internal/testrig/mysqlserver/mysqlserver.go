// Package mysqlserver starts MySQL or MariaDB for tests. It imports only the standard library.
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
)

// sharedServer returns the server that all tests in this process share. It trades durability for speed.
var sharedServer = sync.OnceValues(func() (*Server, error) {
	return Start("--innodb-flush-method=nosync", "--innodb-flush-log-at-trx-commit=0", "--skip-log-bin")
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

// supervisorScript starts the server and prints its socket path. It kills and restarts the server for each line of
// input, and stops it when the input is closed. It ignores signals sent to the process group, such as a terminal's
// interrupt.
const supervisorScript = `
set -e
trap '' HUP INT QUIT TERM
server=$1 client=$2 install=$3; shift 3
advice="not found: install MariaDB (apt install mariadb-server), or name the folder of other programs in IDEMPOTENCY_MYSQL"
: "${server:?$advice}" "${client:?$advice}"
folder=$(mktemp -d "${TMPDIR:-/tmp}/mysql-XXXXXX")
trap 'if [ "$!" ]; then kill -9 $! || :; wait; fi; rm -r "$folder"' EXIT
set -- --no-defaults --datadir="$folder/data" --tmpdir="$folder" "$@"
if [ "$(id -u)" = 0 ]; then # The server does not run as root.
	account=$(id -un mysql || echo nobody)
	chown "$account" "$folder"
	set -- "$@" --user="$account"
fi
case $("$server" --version) in
*MariaDB*) "${install:?$advice}" "$@" --auth-root-authentication-method=normal --skip-test-db >&2 ;;
*) "$server" "$@" --initialize-insecure ;;
esac
while
	"$server" "$@" --socket="$folder/socket" --skip-networking --loose-mysqlx=OFF >&2 &
	until [ -S "$folder/socket" ]; do kill -0 $! || exit; sleep 0.1; done
	"$client" --no-defaults --user=root --socket="$folder/socket" --execute='DO 0' || exit
	echo "$folder/socket"
	read _
do
	kill -9 $!
	wait $! || rm "$folder/socket"
done`

// Start starts a server with the given options, such as "--max-connections=60", and returns when it accepts
// connections. Without options, the server has its default durability.
func Start(options ...string) (*Server, error) {
	server := findBinary("mysqld", "mariadbd", "/usr/sbin/mariadbd") // On Debian, /usr/sbin is not in a user's PATH.
	client := findBinary("mysql", "mariadb")
	install := findBinary("mariadb-install-db")
	command := exec.Command("/bin/sh", append([]string{"-c", supervisorScript, "mysqllocal", server, client, install}, options...)...)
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
	var err error
	s.socket, err = s.waitReady()
	return s, err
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

// waitReady waits until the server accepts connections, and returns its socket path.
func (s *Server) waitReady() (string, error) {
	line, err := s.output.ReadString('\n')
	if err != nil {
		return "", cmp.Or(s.Stop(), err)
	}
	return strings.TrimSpace(line), nil
}

// Create creates a database and returns its DSN for github.com/go-sql-driver/mysql.
func (s *Server) Create() (dsn string, err error) {
	name := "test_" + strings.ToLower(rand.Text())
	// Distributions configure utf8mb4, but some builds default to latin1.
	create := "CREATE DATABASE " + name + " CHARACTER SET utf8mb4"
	output, err := exec.Command(s.client, "--no-defaults", "--user=root", "--socket="+s.socket, "--execute="+create).CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%s: %w: %s", create, err, output)
	}
	return fmt.Sprintf("root@unix(%s)/%s?parseTime=true", s.socket, name), nil
}

// Crash kills the server and restarts it with the same files and socket.
func (s *Server) Crash() error {
	_, _ = fmt.Fprintln(s.input) // If the script has exited, waitReady reports it.
	_, err := s.waitReady()
	return err
}

// Stop stops the server, even if clients are connected, and removes its files. Later calls return the first call's
// result.
func (s *Server) Stop() error { return s.stop() }
