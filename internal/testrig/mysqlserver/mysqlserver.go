// Package mysqlserver starts a MySQL or a MariaDB for tests.
//
// It takes the programs that are on PATH, or those in the folder that IDEMPOTENCY_MYSQL names: mysqld or mariadbd,
// mysql or mariadb, and mariadb-install-db. The server listens on a socket that only its own account and root can
// reach. Its files are in a temporary folder. It ends, and they go, when [Server.Stop] returns or when the process that
// started it ends in whatever way: os.Exit, a panic, an interrupt, SIGKILL.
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

// theServer is the one of all tests. It forgets durability for speed.
var theServer = sync.OnceValues(func() (*Server, error) {
	return Start("--innodb-flush-method=nosync", "--innodb-flush-log-at-trx-commit=0", "--skip-log-bin")
})

// DSN returns the DSN of a new database for the test, on a server that all tests of this process share.
func DSN(t testing.TB) string {
	t.Helper()
	server, err := theServer()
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

// running keeps started servers reachable. The pipe of a server that nobody refers to any more would be closed by the
// garbage collector, and the server stopped under its users.
var running sync.Map

// script says where the server listens, kills and restarts it for each line of input, and ends it with the input.
// Signals for a whole group, as from a terminal, pass it by.
const script = `
set -e
trap '' HUP INT QUIT TERM
server=$1 client=$2 install=$3; shift 3
advice="not found: install MariaDB (apt install mariadb-server), or name the folder of other programs in IDEMPOTENCY_MYSQL"
: "${server:?$advice}" "${client:?$advice}"
folder=$(mktemp -d "${TMPDIR:-/tmp}/mysql-XXXXXX")
trap 'if [ "$!" ]; then kill -9 $! || :; wait; fi; rm -r "$folder"' EXIT
set -- --no-defaults --datadir="$folder/data" --tmpdir="$folder" "$@"
if [ "$(id -u)" = 0 ]; then # whom the server refuses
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

// Start starts a server with these options, such as "--max-connections=60", and returns when it accepts connections.
// Without any it is as durable as it is by default.
func Start(options ...string) (*Server, error) {
	server := program("mysqld", "mariadbd", "/usr/sbin/mariadbd") // which Debian's users don't have on PATH
	client, install := program("mysql", "mariadb"), program("mariadb-install-db")
	command := exec.Command("/bin/sh", append([]string{"-c", script, "mysqllocal", server, client, install}, options...)...)
	command.Env = append(os.Environ(), "TZ=UTC")
	var complaint strings.Builder
	command.Stderr = &complaint
	input, inputErr := command.StdinPipe()
	output, outputErr := command.StdoutPipe()
	if err := errors.Join(inputErr, outputErr, command.Start()); err != nil {
		return nil, err
	}
	s := &Server{client: client, input: input, output: bufio.NewReader(output)}
	s.stop = sync.OnceValue(func() error {
		running.Delete(s)
		_ = input.Close()
		_, _ = io.Copy(io.Discard, output) // ends with the process
		if err := command.Wait(); err != nil {
			return fmt.Errorf("MySQL: %w: %s", err, complaint.String())
		}
		return nil
	})
	running.Store(s, nil)
	var err error
	s.socket, err = s.started()
	return s, err
}

// program finds one of these, or returns "".
func program(names ...string) string {
	for _, name := range names {
		if found, err := exec.LookPath(filepath.Join(os.Getenv("IDEMPOTENCY_MYSQL"), name)); err == nil {
			return found
		}
	}
	return ""
}

// started waits until the server accepts connections, and returns its socket.
func (s *Server) started() (string, error) {
	line, err := s.output.ReadString('\n')
	if err != nil {
		return "", cmp.Or(s.Stop(), err)
	}
	return strings.TrimSpace(line), nil
}

// Create makes a database and returns its DSN for github.com/go-sql-driver/mysql.
func (s *Server) Create() (dsn string, err error) {
	name := "test_" + strings.ToLower(rand.Text())
	create := "CREATE DATABASE " + name + " CHARACTER SET utf8mb4" // as distributions configure it: some builds have latin1
	output, err := exec.Command(s.client, "--no-defaults", "--user=root", "--socket="+s.socket, "--execute="+create).CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%s: %w: %s", create, err, output)
	}
	return fmt.Sprintf("root@unix(%s)/%s?parseTime=true", s.socket, name), nil
}

// Crash kills the server and starts it again on its files, at the same address.
func (s *Server) Crash() error {
	_, _ = fmt.Fprintln(s.input) // if nobody reads it, the output has ended too
	_, err := s.started()
	return err
}

// Stop ends the server, whoever is connected to it, and removes its files. Later calls return what the first one did.
func (s *Server) Stop() error { return s.stop() }
