package mysqlserver

import (
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"strconv"
	"strings"
)

// TCPServer is a [Server] that also listens on a loopback port, for an account with a random password.
type TCPServer struct {
	*Server

	// Address is the server's host and port.
	Address string

	password string
}

// FindMySQL returns the path of MySQL's server binary, or "" if there is none. It ignores the mysqld that MariaDB
// installs.
func FindMySQL() string {
	binary := findBinary("mysqld")
	version, err := exec.Command(binary, "--version").Output()
	if err != nil || strings.Contains(string(version), "MariaDB") {
		return ""
	}
	return binary
}

// FindMariaDB returns the path of MariaDB's server binary, or "" if there is none.
func FindMariaDB() string { return findBinary("mariadbd", "/usr/sbin/mariadbd") }

// StartTCP is like [Start], but runs the given server binary and also listens on a free loopback port.
func StartTCP(binary string, options ...string) (*TCPServer, error) {
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		return nil, err
	}
	address := listener.Addr().(*net.TCPAddr)
	if err := listener.Close(); err != nil {
		return nil, err
	}

	server, err := newServerFrom(binary, os.TempDir(), options)
	if err != nil {
		return nil, err
	}
	// Without name resolution, root@localhost, which has no password, can connect only through the socket.
	err = server.launch("--skip-networking=0", "--bind-address=127.0.0.1", "--port="+strconv.Itoa(address.Port), "--skip-name-resolve")
	if err != nil {
		return nil, err
	}
	s := &TCPServer{Server: server, Address: address.String(), password: rand.Text()}
	_, err = s.run(`DROP USER IF EXISTS root@'127.0.0.1';
		CREATE USER tester@'127.0.0.1' IDENTIFIED BY '` + s.password + `';
		GRANT ALL ON *.* TO tester@'127.0.0.1'`)
	if err != nil {
		return nil, errors.Join(err, s.Stop())
	}
	return s, nil
}

// DSN returns the DSN of a database for github.com/go-sql-driver/mysql. address is s.Address, or that of a proxy.
func (s *TCPServer) DSN(address, database string) string {
	return fmt.Sprintf("tester:%s@tcp(%s)/%s?parseTime=true", s.password, address, database)
}
