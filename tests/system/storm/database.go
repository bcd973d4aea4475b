//go:build unix

package main

import (
	"context"
	"fmt"
	"maps"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/migrations"
)

// database is what differs between the databases that a storm runs on.
type database struct {
	name    string
	start   func(*storm, context.Context) error // sets dsn, dsns and nemeses
	drivers []func(dsn string) gorm.Dialector   // each worker takes one, and the checker the first

	// tables makes orders, payments, shipments, updates and claims. No unique key prevents a second effect. Column tx
	// says which transaction wrote a row, as far as the database tells. A trigger fills claims, which outlives the keys
	// that are swept, and has its times in seconds.
	tables string

	settings      string // queries the session's settings as one string
	changeSetting string // changes one of them, as a planted bug

	accounts int    // the fewer, the more deadlocks
	version  string // asks for it
	chore    string // is sent on a worker's connections, between two deliveries
	troubles map[string]step
	faults   map[string]fault

	// copyWithoutLocks precedes a CREATE TABLE AS SELECT, which must not wait for the sessions that faults leave behind.
	copyWithoutLocks string
}

var databases = map[string]*database{onPostgres.name: onPostgres, onMySQL.name: onMySQL, onSQLite.name: onSQLite}

const commonTables = `
CREATE INDEX orders_token ON orders (token);
CREATE INDEX orders_event ON orders (event);
CREATE TABLE accounts (id int PRIMARY KEY, total bigint NOT NULL);
CREATE TABLE unrelated (token varchar(64));
CREATE TABLE calls (event varchar(64), outcome varchar(64), body varchar(64), token varchar(64))`

// prepare starts the database, and makes the tables.
func (s *storm) prepare(ctx context.Context) (err error) {
	if err := s.on.start(s, ctx); err != nil {
		return err
	}
	if s.orm, err = gorm.Open(s.on.drivers[0](s.dsn), &gorm.Config{Logger: logger.Discard}); err != nil {
		return err
	}
	if s.db, err = s.orm.DB(); err != nil {
		return err
	}
	s.atEnd(s.db.Close)
	s.db.SetMaxOpenConns(8)
	var version string
	if err := s.db.QueryRowContext(ctx, s.on.version).Scan(&version); err != nil {
		return err
	}
	fmt.Println(s.on.name, version)
	if err := migrations.Up(ctx, s.db, migrations.WithPartitions(s.partitions)); err != nil {
		return err
	}
	_, err = s.db.ExecContext(ctx, s.on.tables+commonTables)
	for id := 1; id <= s.on.accounts && err == nil; id++ {
		err = s.orm.Exec(`INSERT INTO accounts VALUES (?, 0)`, id).Error
	}
	return err
}

func (s *storm) atEnd(stop func() error) { s.stops = append(s.stops, func() { _ = stop() }) }

// with adds what all databases have to one's own.
func with[T any](common, own map[string]T) map[string]T {
	maps.Copy(own, common)
	return own
}
