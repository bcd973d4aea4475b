package gormtest

import (
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

// postgresJournalSQL creates the journal. Its arguments are the quoted names of the key and failures tables.
//
// The trigger function runs with its creator's privileges, because a handler may write under a role that has no access
// to the schema. It ignores an update that changes nothing, which is harmless to repeat. A partition is watched through
// its parent. So is a chunk of TimescaleDB, which inherits from its hypertable, and receives a copy of that table's trigger.
const postgresJournalSQL = `
SET LOCAL lock_timeout = '5s';
CREATE SCHEMA gormtest;
CREATE TABLE gormtest.journal (id bigserial, tx bigint DEFAULT txid_current(), changed text, statement text DEFAULT current_query());
CREATE FUNCTION gormtest.note() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
	INSERT INTO gormtest.journal (changed) SELECT TG_ARGV[0] WHERE OLD::text IS DISTINCT FROM NEW::text;
	RETURN NULL;
END $$;
CREATE TRIGGER gormtest AFTER INSERT ON %[1]s FOR EACH ROW EXECUTE FUNCTION gormtest.note('');
DO $$ DECLARE name text; BEGIN
	FOR name IN SELECT oid::regclass FROM pg_class c
		WHERE relkind IN ('r', 'p') AND NOT relispartition AND relpersistence <> 't' AND oid >= 16384 -- skip system tables
		AND oid NOT IN ('gormtest.journal'::regclass, '%[1]s'::regclass, coalesce(to_regclass('%[2]s'), 0)) -- skip our own tables
		AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e') -- skip extensions
		ORDER BY EXISTS (SELECT FROM pg_inherits WHERE inhrelid = c.oid) -- hypertables before their chunks
	LOOP
		CONTINUE WHEN EXISTS (SELECT FROM pg_trigger WHERE tgrelid = name::regclass AND tgfoid = 'gormtest.note'::regproc);
		EXECUTE format('CREATE TRIGGER gormtest AFTER INSERT OR UPDATE OR DELETE ON %%s
			FOR EACH ROW EXECUTE FUNCTION gormtest.note(%%L)', name, name);
	END LOOP;
END $$;`

func (postgresDialect) createJournal(r *Recorder, db *gorm.DB) (journal, error) {
	_, err := r.userPool.ExecContext(db.Statement.Context, fmt.Sprintf(postgresJournalSQL, r.keyTable, r.failuresTable))
	if postgres.SQLState(err) == "42P06" { // duplicate_schema
		return journal{}, fmt.Errorf("another test is using this database, or was killed while using it: "+
			"create a database for each test with Open or DSN (%w)", err)
	}
	if err != nil {
		return journal{}, err
	}
	fromSessions := "FROM pg_stat_activity WHERE application_name = '" + r.id + "'"
	return journal{
		busyQuery: "SELECT EXISTS (SELECT " + fromSessions + " AND state <> 'idle')",
		changesQuery: `WITH taken AS (DELETE FROM gormtest.journal RETURNING *)
		SELECT changed, statement, bool_or(changed = '') OVER (PARTITION BY tx) FROM taken ORDER BY id`,
		dropStatements: []string{
			"DROP SCHEMA gormtest CASCADE",
			"SELECT pg_terminate_backend(pid) " + fromSessions, // The locks of code that is still running would block the DROP.
		},
	}, nil
}
