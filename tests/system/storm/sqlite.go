//go:build unix

package main

import (
	"context"
	"math/rand/v2"
	"time"

	"gorm.io/driver/sqlite"
	"gorm.io/gorm"
)

const commitFails = "COMMIT fails"

var onSQLite = &database{
	name: "sqlite",
	start: func(s *storm, _ context.Context) error {
		file := s.dir + "/storm.db?_journal_mode=WAL&_foreign_keys=on"
		s.dsn = file
		s.dsns = []string{file + "&_busy_timeout=700", file + "&_busy_timeout=100&_txlock=immediate"}
		return nil
	},
	drivers:       []func(string) gorm.Dialector{sqlite.Open},
	tables:        sqliteTables,
	accounts:      8,
	version:       `SELECT sqlite_version()`,
	idleStatement: `COMMIT`, // This commits any leaked transaction, so that the checker finds it.

	settings: `SELECT printf('%s %s %s %s', timeout, foreign_keys, query_only, synchronous)
		FROM pragma_busy_timeout, pragma_foreign_keys, pragma_query_only, pragma_synchronous`,
	changeSetting: `PRAGMA busy_timeout = 650`,

	handlerFaults: merge(handlerFaults, map[string]step{
		"failed statement": ignoreErrors(failingInsert),
		commitFails:        ignoreErrors(`INSERT INTO orphans VALUES (0)`),

		// These roll back the transaction, but the connection remains usable.
		"INSERT OR ROLLBACK": ignoreErrors(`INSERT OR ROLLBACK INTO payments (event) VALUES (NULL)`),
		"write interrupted": interrupted(`UPDATE accounts SET total = 0 WHERE id =
			(WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000000) SELECT max(i) FROM n)`),
	}),
	faults: merge(faults, map[string]fault{
		"all workers killed": (*storm).killAll,
		"file locked":        holdLocks(800*time.Millisecond, `BEGIN IMMEDIATE`),
		"long read":          holdLocks(800*time.Millisecond, `BEGIN`, `SELECT count(*) FROM accounts`),
		"checkpoint":         execSQL(`PRAGMA wal_checkpoint(TRUNCATE)`),
		"ALTER TABLE":        execSQL(`BEGIN IMMEDIATE; ALTER TABLE orders ADD note text; ALTER TABLE orders DROP note; COMMIT`),
		"VACUUM":             execSQL(`VACUUM`),
		"REINDEX":            execSQL(`REINDEX idempotency_keys`),
	}),

	outage: func(s *storm, length time.Duration) error {
		return withRetry(func() error { return holdLocks(length, `BEGIN IMMEDIATE`)(s, nil) })
	},
	inboxFaults: map[string]fault{"inbox reindexed": execSQL(`REINDEX idempotency_keys_inbox`)},
}

// sqliteTables record neither the transaction nor the connection. The checker can still verify that each claim has
// exactly one row in each table.
const sqliteTables = `
CREATE TABLE orders (id integer PRIMARY KEY, event text, body text, token text, tx int);
CREATE TABLE payments (event text NOT NULL CHECK (event <> ''), tx int);
CREATE TABLE shipments (event text, tx int);
CREATE TABLE updates (id integer PRIMARY KEY, event varchar(64), entity varchar(64), version int);
CREATE TABLE claims (event text, claimed_at real, at real, tx int);
CREATE TABLE orphans (account int REFERENCES accounts DEFERRABLE INITIALLY DEFERRED);
CREATE TRIGGER log_claim AFTER INSERT ON idempotency_keys BEGIN
	INSERT INTO claims VALUES (NEW.event_id, unixepoch(NEW.claimed_at, 'subsec'), unixepoch('subsec'), NULL);
END;
`

// killAll is the equivalent of a server crash on SQLite: the first process to reopen the file recovers it from the WAL.
func (s *storm) killAll(*rand.Rand) error {
	s.db.SetMaxIdleConns(0)
	defer s.db.SetMaxIdleConns(2)
	for i := range s.workers {
		if worker := s.workers[i].Load(); worker != nil {
			_ = worker.Kill()
		}
	}
	return nil
}
