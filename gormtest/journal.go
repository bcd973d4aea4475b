package gormtest

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

// The journal notes every row of the user's tables that changes, and every key that is claimed, in the transaction that
// does it. So what was rolled back is not in it, and nothing escapes it, whichever connection, function or trigger made
// the change. Comparing the tables' contents before and after would mistake a counter that was changed twice for one
// that was changed by two events.
//
// The function runs with the rights of whoever made it: a handler may write under a role that knows nothing of the
// schema. An update that changes nothing is harmless to repeat. A partition is watched through its parent.
const journal = `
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
		WHERE relkind IN ('r', 'p') AND NOT relispartition AND relpersistence <> 't' AND oid >= 16384 -- the system's own are below
		AND oid NOT IN ('gormtest.journal'::regclass, '%[1]s'::regclass, coalesce(to_regclass('%[2]s'), 0)) -- of what failed, which no rollback undoes
		AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e') -- an extension's
	LOOP
		EXECUTE format('CREATE TRIGGER gormtest AFTER INSERT OR UPDATE OR DELETE ON %%s FOR EACH ROW EXECUTE FUNCTION gormtest.note(%%L)', name, name);
	END LOOP;
END $$;`

func (tr *trial) postgresJournal(db *gorm.DB) error {
	_, err := tr.theirs.ExecContext(db.Statement.Context, fmt.Sprintf(journal, tr.keys, tr.failures))
	if postgres.SQLState(err) == "42P06" { // the schema exists
		return fmt.Errorf("another test is at work on this database, or was killed: give each test its own, by Open or DSN (%w)", err)
	}
	sessions := "FROM pg_stat_activity WHERE application_name = '" + tr.name + "'"
	tr.notes = `WITH taken AS (DELETE FROM gormtest.journal RETURNING *)
		SELECT changed, statement, bool_or(changed = '') OVER (PARTITION BY tx) FROM taken ORDER BY id`
	tr.busy = "SELECT EXISTS (SELECT " + sessions + " AND state <> 'idle')"
	if err == nil { // the locks of code that still runs would be in the way
		tr.drop = []string{"DROP SCHEMA gormtest CASCADE", "SELECT pg_terminate_backend(pid) " + sessions}
	}
	return err
}

// change is a row that changed, or a key that was claimed.
type change struct {
	table     string // "" for a key
	statement string // that the client sent
	held      bool   // in a transaction that claimed a key
}

// effect is what was committed.
type effect []change

// effect waits until the code under test has ended, and returns what it has committed since the last time.
func (tr *trial) effect() effect {
	tr.t.Helper()
	ctx, cancel := setupContext()
	defer cancel()
	tr.awaitGoroutines()
	changes, err := tr.take(ctx)
	if err != nil {
		tr.t.Fatalf("gormtest: read what has changed: %v", err)
	}
	return changes
}

// awaitGoroutines is for goroutines that the code under test has left behind.
func (tr *trial) awaitGoroutines() {
	tr.t.Helper()
	for deadline := time.Now().Add(5 * time.Second); ; time.Sleep(time.Millisecond) {
		lines := running(tr.name)
		if len(lines) == 0 {
			return
		}
		if time.Now().After(deadline) {
			tr.t.Fatalf("gormtest: a goroutine of the delivery is still running, at %s: wait for it before the handler returns, or give it a context "+
				"that ends", strings.Join(lines, ", "))
		}
	}
}

func (tr *trial) take(ctx context.Context) (changes effect, err error) {
	// The server may not have noticed yet that a connection broke. Its keys are free once it has.
	for busy := true; busy; time.Sleep(time.Millisecond) {
		if err := tr.theirs.QueryRowContext(ctx, tr.busy).Scan(&busy); err != nil {
			return nil, err
		}
	}
	rows, err := tr.theirs.QueryContext(ctx, tr.notes)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	for rows.Next() {
		var c change
		if err := rows.Scan(&c.table, &c.statement, &c.held); err != nil {
			return nil, err
		}
		tr.changed = tr.changed || c.table != ""
		if !tr.isExempt(c.table) {
			changes = append(changes, c)
		}
	}
	if err = rows.Err(); err == nil && tr.empty != "" {
		_, err = tr.theirs.ExecContext(ctx, tr.empty)
	}
	return changes, err
}

func (e effect) keys() (keys effect) {
	for _, c := range e {
		if c.table == "" {
			keys = append(keys, c)
		}
	}
	return keys
}

// outside is how an effect's count is told that was not committed with a key.
const outside = " outside of the transaction that holds the key"

// counts says how many rows changed of what.
func (e effect) counts() map[string]int {
	counts := make(map[string]int)
	for _, c := range e {
		switch {
		case c.table == "":
			counts["keys"]++
		case c.held:
			counts["rows of "+c.table]++
		default:
			counts["rows of "+c.table+outside]++
		}
	}
	return counts
}

// describe names the tables that changed outside of handlers, with the statements and lines, up to five.
func (tr *trial) describe(e effect) string {
	var causes []string
	for _, c := range e {
		cause := "\n\t" + c.table + ", by " + tr.causeOf(c)
		if !c.held && !slices.Contains(causes, cause) {
			causes = append(causes, cause)
		}
	}
	return strings.Join(causes[:min(len(causes), 5)], "")
}

// causeOf finds the line that sent a statement outside of all handlers, which may send the same text. Where the journal
// knows no text, it is the first statement that writes to the table.
func (tr *trial) causeOf(c change) string {
	for _, s := range tr.Statements() {
		if !s.holds && s.Caller != "" && (s.Text == c.statement || c.statement == "" && sqltext.WrittenTable(s.Text) == c.table) {
			return shorten(s.Text) + "\n\t\tat " + s.Caller
		}
	}
	return cmp.Or(shorten(c.statement), "a trigger or another handle")
}
