// Package backlogtest leaves events unprocessed in the database of the enclosing testdb.Each, for tests of monitoring.
// Messages go through a real inbox, and are then made older. It may import the public packages, testdb and testsql.
package backlogtest

import (
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// Database is a migrated database that only one test uses.
type Database struct {
	DSN string

	// DB has the plugin registered.
	DB *gorm.DB

	t testing.TB
}

// WithoutInbox returns a database that has no findings and no inbox table.
func WithoutInbox(t testing.TB) Database {
	t.Helper()
	return open(t, testdb.Of(t).DSN(t))
}

func open(t testing.TB, dsn string) Database {
	t.Helper()
	if testdb.Of(t).Has(testdb.MySQL) { // Test servers do not flush, which is the finding "not-durable".
		testsql.Exec(t, dsn, "SET GLOBAL innodb_flush_log_at_trx_commit = 1")
	}
	return Database{DSN: dsn, DB: testsql.Open(t, dsn), t: t}
}

// New returns a database that has no findings and an empty inbox table.
func New(t testing.TB) Database {
	t.Helper()
	return open(t, testdb.Of(t).InboxDSN(t))
}

// Exec runs statements, separated by semicolons.
func (d Database) Exec(statements string) {
	d.t.Helper()
	testsql.Exec(d.t, d.DSN, statements)
}

// AddKeys adds a key of each age, with a retention of 30 days.
func (d Database) AddKeys(source string, ages ...time.Duration) {
	d.t.Helper()
	var keys []testsql.Key
	for _, age := range ages {
		keys = append(keys, testsql.Key{Source: source, EventID: rand.Text(), ClaimedAt: time.Now().Add(-age), Retention: 30 * 24 * time.Hour})
	}
	d.Exec(testsql.InsertKeys(d.t, keys...))
}

// AddFailures adds events that first failed outside the inbox age ago, and last failed now.
func (d Database) AddFailures(source string, count int, age time.Duration) {
	d.t.Helper()
	var failures []testsql.Failure
	for range count {
		failures = append(failures, testsql.Failure{
			Source: source, EventID: rand.Text(), Times: 2, First: time.Now().Add(-age), Last: time.Now(), Reason: "declined",
		})
	}
	d.Exec(testsql.InsertFailures(d.t, failures...))
}

// AddDeadLetters adds messages that became dead letters age ago.
func (d Database) AddDeadLetters(source string, count int, age time.Duration) {
	d.t.Helper()
	batch := d.add(source, count)
	d.Process(source, idempotency.Permanent(errors.New("unsupported currency")))
	d.backdate(batch, age, "received_at", "failed_at")
}

// AddRetrying adds messages that were received age ago, have just failed, and are due in a day.
func (d Database) AddRetrying(source string, count int, age time.Duration) {
	d.t.Helper()
	batch := d.add(source, count)
	d.Process(source, errors.New("the bank is down"))
	d.backdate(batch, age, "received_at")
}

// AddDue adds messages that were received age ago, and that no worker has started. Call it last for its source, because
// the other methods would process these messages too.
func (d Database) AddDue(source string, count int, age time.Duration) {
	d.t.Helper()
	d.backdate(d.add(source, count), age, "received_at", "run_at")
}

// Process attempts each due message of a source once, with a handler that returns result.
func (d Database) Process(source string, result error) {
	d.t.Helper()
	in := d.Inbox()
	in.Handle(source, func(*gorm.DB, inbox.Message) error { return result })
	d.check(in.RunOnce(d.t.Context()))
}

// Inbox returns an inbox without handlers.
func (d Database) Inbox() *inbox.Inbox {
	d.t.Helper()
	quiet := d.DB.Session(&gorm.Session{Logger: logger.Discard})
	in, err := inbox.New(quiet, inbox.Config{Backoff: func(int) time.Duration { return 24 * time.Hour }})
	d.check(err)
	return in
}

// DSNOfReader returns the DSN of a new role that may read only these tables. It needs testdb.Server.
func (d Database) DSNOfReader(tables ...string) string {
	d.t.Helper()
	name := "reader_" + strings.ToLower(rand.Text()[:16])
	if testdb.Of(d.t).Has(testdb.PostgreSQL) {
		d.Exec("CREATE ROLE " + name + "; GRANT SELECT ON " + strings.Join(tables, ", ") + " TO " + name)
		d.t.Cleanup(func() { d.Exec("DROP OWNED BY " + name + "; DROP ROLE " + name) })
		return d.DSN + "&role=" + name
	}
	user := "'" + name + "'@localhost"
	d.Exec("CREATE USER " + user)
	d.t.Cleanup(func() { d.Exec("DROP USER " + user) })
	for _, table := range tables {
		d.Exec("GRANT SELECT ON " + table + " TO " + user)
	}
	return strings.Replace(d.DSN, "root", name, 1)
}

// add adds messages, and returns the prefix of their IDs.
func (d Database) add(source string, count int) (batch string) {
	d.t.Helper()
	batch = rand.Text()
	in := d.Inbox()
	for i := range count {
		d.check(in.Add(d.DB, inbox.Message{Source: source, ID: fmt.Sprint(batch, "-", i), Body: []byte("{}")}))
	}
	return batch
}

func (d Database) backdate(batch string, age time.Duration, columns ...string) {
	d.t.Helper()
	at := time.Now().Add(-age).UTC().Format("2006-01-02 15:04:05.000000")
	if testdb.Of(d.t).Has(testdb.PostgreSQL) {
		at += "Z"
	}
	var assignments []string
	for _, column := range columns {
		assignments = append(assignments, column+" = '"+at+"'")
	}
	d.Exec("UPDATE idempotency_keys_inbox SET " + strings.Join(assignments, ", ") + " WHERE event_id LIKE '" + batch + "-%'")
}

func (d Database) check(err error) {
	d.t.Helper()
	if err != nil {
		d.t.Fatal(err)
	}
}
