package dsn

import (
	"context"
	"errors"
	"net"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
)

// This file recognizes a DSN that has the port of the other kind of server, which neither driver reports clearly.

// greetingTimeout limits the wait for MySQL's greeting, which PostgreSQL never sends.
const greetingTimeout = 2 * time.Second

var errMySQLServer = errors.New("the DSN is for PostgreSQL, but the server is MySQL or MariaDB: " +
	"correct the port (usually 5432), or use mysql://user:password@host:3306/database")

// ExplainPostgresError replaces an error from connecting to PostgreSQL if the server turns out to be MySQL or MariaDB.
// It returns any other error unchanged.
func ExplainPostgresError(ctx context.Context, err error) error {
	var connectErr *pgconn.ConnectError
	var fromServer *pgconn.PgError
	if !errors.As(err, &connectErr) || errors.As(err, &fromServer) || pgconn.Timeout(err) {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, greetingTimeout)
	defer cancel()
	network, address := pgconn.NetworkAddress(connectErr.Config.Host, connectErr.Config.Port)
	if isMySQLGreeting(probe(ctx, network, address, nil)) {
		return errMySQLServer
	}
	return err
}

// isMySQLGreeting checks a packet's sequence number and its first byte, which follow three bytes of length.
func isMySQLGreeting(packet []byte) bool {
	const protocolVersion = 10
	return len(packet) > 4 && packet[3] == 0 && packet[4] == protocolVersion
}

// IsPostgresServer reports whether the server at an address speaks PostgreSQL's protocol. It sends no credentials, and
// waits for a reply until ctx ends.
func IsPostgresServer(ctx context.Context, network, address string) bool {
	const sslRequest = "\x00\x00\x00\x08\x04\xd2\x16\x2f"
	reply := string(probe(ctx, network, address, []byte(sslRequest)))
	return reply == "S" || reply == "N"
}

// probe sends a request on a new connection, and returns the first bytes that the server sends, if any.
func probe(ctx context.Context, network, address string, request []byte) []byte {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	conn, err := new(net.Dialer).DialContext(ctx, network, address)
	if err != nil {
		return nil
	}
	context.AfterFunc(ctx, func() { _ = conn.Close() })
	if _, err := conn.Write(request); err != nil {
		return nil
	}
	reply := make([]byte, 16)
	n, _ := conn.Read(reply) // After an error, the reply is empty.
	return reply[:n]
}
