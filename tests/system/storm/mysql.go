//go:build unix

package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"strings"
	"sync/atomic"
	"time"

	client "github.com/go-sql-driver/mysql"
	"gorm.io/driver/mysql"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
)

// onMySQL also covers MariaDB.
var onMySQL = &database{
	name:  "mysql",
	start: (*storm).startMySQL,
	drivers: []func(string) gorm.Dialector{func(dsn string) gorm.Dialector {
		_ = client.SetLogger(&client.NopLogger{}) // The default logger prints every broken connection.
		return mysql.Open(dsn)
	}},
	tables:        mysqlTables,
	accounts:      40, // A lock wait can last a whole second.
	version:       `SELECT VERSION()`,
	idleStatement: `COMMIT`, // This commits any leaked transaction, so that the checker finds it.

	settings: `SELECT CONCAT_WS(' ', @@innodb_lock_wait_timeout, @@lock_wait_timeout, @@autocommit, @@sql_mode, @@time_zone,
		/*!80000 @@transaction_isolation, @@transaction_read_only*/ /*M! @@tx_isolation, @@tx_read_only*/)`,
	changeSetting: `SET innodb_lock_wait_timeout = 0`,

	copyWithoutLocks: `SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED; `,

	handlerFaults: merge(handlerFaults, map[string]step{
		"session terminated":  ignoreErrors(`KILL CONNECTION_ID()`),
		"statement cancelled": ignoreErrors(`KILL QUERY CONNECTION_ID()`),
		"failed statement":    ignoreErrors(failingInsert),
		"statement timeout":   interrupted(`DO SLEEP(0.1)`),
		"DDL in handler":      ignoreErrors(`DROP TABLE IF EXISTS nothing`), // This would commit implicitly.
		// This provokes a deadlock.
		"all accounts locked": ignoreErrors(`UPDATE accounts SET total = total ORDER BY id DESC`),
	}),
	faults: merge(faults, map[string]fault{
		"sessions terminated":  killSome("CONNECTION"),
		"statements cancelled": killSome("QUERY"),
		"orders locked":        holdLocks(1200*time.Millisecond, `LOCK TABLES orders WRITE`),
		"keys locked":          holdLocks(1200*time.Millisecond, `LOCK TABLES idempotency_keys WRITE`),
		"account locked":       holdLocks(2*time.Second, `BEGIN`, `UPDATE accounts SET total = 0 WHERE id = 1`),
		"orders rebuilt":       execSQL(`ALTER TABLE orders FORCE`),
		"keys rebuilt":         execSQL(`ALTER TABLE idempotency_keys FORCE`),
	}),

	outage: (*storm).cutOff,
	inboxFaults: map[string]fault{
		"inbox locked":  holdLocks(1200*time.Millisecond, `LOCK TABLES idempotency_keys_inbox WRITE`),
		"inbox rebuilt": execSQL(`ALTER TABLE idempotency_keys_inbox FORCE`),
	},
}

// mysqlTables record the connection ID instead of a transaction ID.
const mysqlTables = `
CREATE TABLE orders (id serial, event varchar(64), body varchar(64), token varchar(64), tx bigint);
CREATE TABLE payments (event varchar(64) NOT NULL CHECK (event <> ''), tx bigint);
CREATE TABLE shipments (event varchar(64), tx bigint);
CREATE TABLE updates (id serial, event varchar(64), entity varchar(64), version int);
CREATE TABLE claims (event varchar(64), claimed_at double, at double, tx bigint);
CREATE TRIGGER log_order BEFORE INSERT ON orders FOR EACH ROW SET NEW.tx = CONNECTION_ID();
CREATE TRIGGER log_payment BEFORE INSERT ON payments FOR EACH ROW SET NEW.tx = CONNECTION_ID();
CREATE TRIGGER log_shipment BEFORE INSERT ON shipments FOR EACH ROW SET NEW.tx = CONNECTION_ID();
CREATE TRIGGER log_claim AFTER INSERT ON idempotency_keys FOR EACH ROW
	INSERT INTO claims VALUES (NEW.event_id, UNIX_TIMESTAMP(NEW.claimed_at), UNIX_TIMESTAMP(SYSDATE(6)), CONNECTION_ID());
`

// startMySQL starts a server, and a proxy for the workers.
func (s *storm) startMySQL(context.Context) error {
	server, err := mysqlserver.Start(
		"--innodb-lock-wait-timeout=1", fmt.Sprint("--innodb-rollback-on-timeout=", s.seed%2), "--loose-idle-transaction-timeout=1",
		"--innodb-flush-log-at-trx-commit=2", "--sync-binlog=0", // Only the server crashes, not its machine.
	)
	if err != nil {
		return err
	}
	s.addCleanup(server.Stop)
	s.crash = func(*storm, *rand.Rand) error { return server.Crash() }
	// InnoDB resolves a deadlock by rolling back the transaction with fewer writes. The INSERT ensures that this is
	// the handler's.
	compete := execSQL(`BEGIN; INSERT INTO calls (event) VALUES ('')` + strings.Repeat(`, ('')`, 200) +
		`; UPDATE accounts SET total = 0; ROLLBACK`)
	s.nemeses = []nemesis{
		{faults: map[string]fault{"server crashed": s.crash}, pause: 30 * time.Second, lock: s.failover.RLocker()},
		{faults: map[string]fault{"competing update of all accounts": compete}, pause: 300 * time.Millisecond, lock: s.failover.RLocker()},
	}
	dsn, err := server.Create()
	if err != nil {
		return err
	}
	proxied, err := s.proxyMySQL(dsn, "proxy")
	if err != nil {
		return err
	}
	s.dsn = dsn + "&multiStatements=true"
	s.dsns = []string{
		proxied,
		proxied + "&interpolateParams=true",
		proxied + "&clientFoundRows=true",
		proxied + "&innodb_lock_wait_timeout=2", // A claim on MySQL sets 1, so only another value reveals a leak.
	}
	return nil
}

// proxyMySQL starts a proxy on a socket with the given name, and returns the DSN that connects through it.
func (s *storm) proxyMySQL(dsn, socketName string) (string, error) {
	server, err := client.ParseDSN(dsn)
	if err != nil {
		return "", err
	}
	proxy, err := net.Listen("unix", s.dir+"/"+socketName)
	if err != nil {
		return "", err
	}
	s.addCleanup(proxy.Close)
	go func() {
		plan := s.proxyPlan()
		for {
			worker, err := proxy.Accept()
			if err != nil {
				return
			}
			go forward(worker, server, plan)
		}
	}()
	proxied := server.Clone()
	proxied.Net = "unix"
	proxied.Addr = proxy.Addr().String()
	return withParameters(proxied.FormatDSN(), "lock_wait_timeout=1"), nil
}

// withParameters appends parameters to a DSN, with or without an existing query string.
func withParameters(dsn, parameters string) string {
	database := dsn[strings.LastIndex(dsn, "/")+1:]
	if strings.Contains(database, "?") {
		return dsn + "&" + parameters
	}
	return dsn + "?" + parameters
}

// forward proxies one MySQL connection and injects faults, as faultproxy does for PostgreSQL.
func forward(worker net.Conn, to *client.Config, plan faultproxy.Plan) {
	defer worker.Close()
	server, err := net.Dial(to.Net, to.Addr)
	if err != nil {
		return
	}
	defer server.Close()
	var dropReplies atomic.Bool
	go func() {
		defer worker.Close()
		reply := make([]byte, 4096)
		for {
			n, err := server.Read(reply)
			if err != nil || dropReplies.Load() {
				return
			}
			_, _ = worker.Write(reply[:n])
		}
	}()
	from := bufio.NewReader(worker)
	for {
		// A packet has a 3-byte length and a sequence number, followed by the command byte and the SQL.
		head, err := from.Peek(4)
		if err != nil {
			return
		}
		packet := make([]byte, 4+int(head[0])+int(head[1])<<8+int(head[2])<<16)
		if _, err := io.ReadFull(from, packet); err != nil {
			return
		}
		switch plan(strings.ToLower(string(packet[min(5, len(packet)):]))) {
		case faultproxy.CutBefore:
			return
		case faultproxy.CutAfter:
			dropReplies.Store(true)
		}
		_, _ = server.Write(packet)
	}
}

// killSome returns a fault that runs KILL on random sessions. target is CONNECTION or QUERY.
func killSome(target string) fault {
	return func(s *storm, _ *rand.Rand) error {
		var ids []int64
		err := s.orm.Raw(`SELECT id FROM information_schema.PROCESSLIST
			WHERE db = DATABASE() AND id <> CONNECTION_ID() AND RAND() < 0.4`).Scan(&ids).Error
		err = errors.Join(err, errors.New("no connection or statement was killed"))
		for _, id := range ids {
			if s.orm.Exec(fmt.Sprint("KILL ", target, " ", id)).Error == nil {
				err = nil
			}
		}
		return err
	}
}
