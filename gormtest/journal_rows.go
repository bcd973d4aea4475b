package gormtest

import (
	"fmt"
	"strings"

	"gorm.io/gorm"
)

// rowJournalSQL is the database-specific SQL of [createRowJournal].
type rowJournalSQL struct {
	// tablesQuery lists the tables that can have triggers.
	tablesQuery string

	// columnsQuery lists the columns of the table that its parameter names.
	columnsQuery string

	// columnChanged is the format of a trigger's condition that a column has changed. It compares bytes, because a
	// collation may treat "a" and "A" as equal.
	columnChanged string

	// idType is the column type of an entry's id, and nextID is an expression for an ascending value of it.
	idType, nextID string

	// connectionID is an expression that identifies the writer's connection.
	connectionID string
}

// createRowJournal implements dialect.createJournal for databases whose triggers see only the row, and neither the
// transaction nor the statement.
//
// The journal infers the transaction from its column claims, which is 1 for a claim, -1 for the completion of a key and
// 0 for any other change. A change belongs to a claim's transaction if its connection's running total is positive.
func createRowJournal(r *Recorder, db *gorm.DB, dialectSQL rowJournalSQL) (journal, error) {
	builder := &rowJournalBuilder{recorder: r, db: db, sql: dialectSQL}
	if err := builder.build(); err != nil {
		partial := journal{dropStatements: builder.dropStatements}
		return partial, fmt.Errorf("track changed rows: %w; use a separate database with privileges to create tables and triggers, "+
			"and on MySQL connect as root", err)
	}
	return journal{
		busyQuery: "SELECT FALSE", // A relayConn rolls back before it reports a crash.
		changesQuery: `SELECT changed, '', held FROM (SELECT id, changed, claims, SUM(claims) OVER (PARTITION BY conn ORDER BY id) > 0 AS held
		FROM gormtest_journal) AS notes WHERE claims >= 0 ORDER BY id`,
		clearStatement: "DELETE FROM gormtest_journal",
		dropStatements: builder.dropStatements,
	}, nil
}

// rowJournalBuilder creates the journal's table and triggers, and collects the statements that drop them.
type rowJournalBuilder struct {
	recorder       *Recorder
	db             *gorm.DB
	sql            rowJournalSQL
	dropStatements []string
}

// rowTrigger is a trigger that adds entries to the journal.
type rowTrigger struct {
	// event is INSERT, UPDATE or DELETE.
	event string

	// quotedTable is the table that the trigger is on.
	quotedTable string

	// condition selects the rows that get an entry.
	condition string

	// changed and claims are the values of the entry's columns.
	changed string
	claims  int
}

func (b *rowJournalBuilder) build() error {
	var tables []string
	if err := b.db.Raw(b.sql.tablesQuery).Scan(&tables).Error; err != nil {
		return err
	}
	if err := b.create("TABLE gormtest_journal", "(id "+b.sql.idType+" PRIMARY KEY, conn BIGINT, changed BLOB, claims INTEGER)"); err != nil {
		return err
	}
	if err := b.watchKeyTable(); err != nil {
		return err
	}
	for _, table := range tables {
		if b.isLibraryTable(table) {
			continue
		}
		if err := b.watchUserTable(table); err != nil {
			return err
		}
	}
	return nil
}

// isLibraryTable compares suffixes, because the recorder's names may have a schema.
func (b *rowJournalBuilder) isLibraryTable(table string) bool {
	quoted := b.recorder.dialect.QuoteIdent(table)
	return strings.HasSuffix(b.recorder.keyTable, quoted) || strings.HasSuffix(b.recorder.failuresTable, quoted)
}

func (b *rowJournalBuilder) watchKeyTable() error {
	const completed = "OLD.completed_at IS NULL AND NEW.completed_at IS NOT NULL"
	return b.createTriggers(
		rowTrigger{event: "INSERT", quotedTable: b.recorder.keyTable, condition: "TRUE", claims: 1},
		rowTrigger{event: "UPDATE", quotedTable: b.recorder.keyTable, condition: completed, claims: -1},
	)
}

func (b *rowJournalBuilder) watchUserTable(table string) error {
	var columns []string
	if err := b.db.Raw(b.sql.columnsQuery, table).Scan(&columns).Error; err != nil {
		return err
	}
	var columnChanged []string
	for _, column := range columns {
		columnChanged = append(columnChanged, fmt.Sprintf(b.sql.columnChanged, b.recorder.dialect.QuoteIdent(column)))
	}
	quoted := b.recorder.dialect.QuoteIdent(table)
	return b.createTriggers(
		rowTrigger{event: "INSERT", quotedTable: quoted, condition: "TRUE", changed: table},
		rowTrigger{event: "DELETE", quotedTable: quoted, condition: "TRUE", changed: table},
		rowTrigger{event: "UPDATE", quotedTable: quoted, condition: strings.Join(columnChanged, " OR "), changed: table},
	)
}

func (b *rowJournalBuilder) createTriggers(triggers ...rowTrigger) error {
	for _, trigger := range triggers {
		definition := fmt.Sprintf(`AFTER %s ON %s FOR EACH ROW BEGIN INSERT INTO gormtest_journal
			SELECT %s, %s, x'%x', %d FROM (SELECT 1) AS once WHERE %s; END`,
			trigger.event, trigger.quotedTable, b.sql.nextID, b.sql.connectionID, trigger.changed, trigger.claims, trigger.condition)
		if err := b.create(fmt.Sprint("TRIGGER gormtest_", len(b.dropStatements)), definition); err != nil {
			return err
		}
	}
	return nil
}

// create creates an object, such as "TABLE name", and remembers to drop it.
func (b *rowJournalBuilder) create(object, definition string) error {
	if _, err := b.recorder.userPool.ExecContext(b.db.Statement.Context, "CREATE "+object+" "+definition); err != nil {
		return err
	}
	b.dropStatements = append(b.dropStatements, "DROP "+object)
	return nil
}
