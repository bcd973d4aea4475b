//go:build unix

package main

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"os"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/migrations"
)

// database holds everything that differs between the supported databases.
type database struct {
	name string
	// start starts the server, and sets the run's dsn, dsns and nemeses.
	start func(*storm, context.Context) error
	// drivers lists the dialectors. Each worker picks one at random, and the checker uses the first.
	drivers []func(dsn string) gorm.Dialector
	// callerParameters are the DSN parameters that the library requires for the application's own transactions. If there are any,
	// those transactions have a pool of their own, so that handlers are tested without the parameters.
	callerParameters string

	// tables creates orders, payments, shipments, updates and claims. No unique key prevents duplicate rows. The column
	// tx identifies the transaction that wrote a row, as far as the database exposes it. A trigger logs each claim in
	// claims, with times in seconds. Those rows remain after their keys are swept.
	tables string

	// settings is a query that returns the session's settings as one string.
	settings string
	// changeSetting is a statement that changes one of those settings. A planted bug uses it.
	changeSetting string

	// accounts is the number of accounts. Fewer accounts cause more deadlocks.
	accounts int
	// version is a query that returns the server's version.
	version string
	// idleStatement is sent on a worker's connections between deliveries.
	idleStatement string
	handlerFaults map[string]step
	faults        map[string]fault

	// outage keeps the workers from writing to the database for the given time. Only the inbox mode uses it.
	outage func(*storm, time.Duration) error
	// inboxFaults are injected into the inbox table.
	inboxFaults map[string]fault

	// beforeCreateTable precedes a CREATE TABLE without a primary key.
	beforeCreateTable string
	// copyWithoutLocks precedes a CREATE TABLE AS SELECT, which must not wait for the sessions that faults leave behind.
	copyWithoutLocks string
}

var databases = map[string]*database{
	onPostgres.name:     onPostgres,
	onMySQL.name:        onMySQL,
	onMySQLCluster.name: onMySQLCluster,
	onSQLite.name:       onSQLite,
}

const commonTables = `
CREATE INDEX orders_token ON orders (token);
CREATE INDEX orders_event ON orders (event);
CREATE TABLE accounts (id int PRIMARY KEY, total bigint NOT NULL);
CREATE TABLE unrelated (token varchar(64));
CREATE TABLE calls (event varchar(64), outcome varchar(64), body varchar(64), token varchar(64))`

// prepare starts the database and creates the tables.
func (s *storm) prepare(ctx context.Context) (err error) {
	fmt.Println("Seed:", s.seed)
	s.faults = map[string]int{}
	s.began = time.Now()
	http.DefaultTransport.(*http.Transport).MaxIdleConnsPerHost = senders
	s.dir, err = os.MkdirTemp("", "")
	if err != nil {
		return err
	}
	s.addCleanup(func() error { return os.RemoveAll(s.dir) })
	if err := s.database.start(s, ctx); err != nil {
		return err
	}
	s.orm, err = gorm.Open(s.database.drivers[0](s.dsn), &gorm.Config{Logger: logger.Discard})
	if err != nil {
		return err
	}
	s.db, err = s.orm.DB()
	if err != nil {
		return err
	}
	s.addCleanup(s.db.Close)
	s.db.SetMaxOpenConns(8)
	var version string
	if err := s.db.QueryRowContext(ctx, s.database.version).Scan(&version); err != nil {
		return err
	}
	fmt.Println("Database:", s.database.name, version)
	if err := migrations.Up(ctx, s.db, migrations.WithPartitions(s.partitions)); err != nil {
		return err
	}
	_, err = s.db.ExecContext(ctx, s.database.beforeCreateTable+s.database.tables+commonTables)
	for id := 1; id <= s.database.accounts && err == nil; id++ {
		err = s.orm.Exec(`INSERT INTO accounts VALUES (?, 0)`, id).Error
	}
	if err == nil && s.asyncCommit { // An early crash would otherwise lose the tables.
		_, err = s.db.ExecContext(ctx, `CHECKPOINT`)
	}
	return err
}

func (s *storm) addCleanup(stop func() error) { s.stops = append(s.stops, func() { _ = stop() }) }

// merge adds the entries that all databases share to a database's own, and returns the result.
func merge[T any](common, own map[string]T) map[string]T {
	maps.Copy(own, common)
	return own
}
