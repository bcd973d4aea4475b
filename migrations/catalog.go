package migrations

import "github.com/gorm-idempotency/idempotency/internal/store"

// catalog writes the SQL that checks a schema on one kind of database. Names are literals and not parameters, because
// the SQL also goes into exported files.
type catalog interface {
	// columns returns a query for the table's columns, with the result column "name".
	columns(table store.Table) string

	// failIf returns statements that fail with the message if the query returns true.
	failIf(query, message string) string

	// dialectGuard returns a statement that fails on every other database. Its text explains why, since goose prints it.
	dialectGuard() string
}

// wrongDialect has the flag in parentheses because goose treats a word that starts with two dashes as a comment.
func wrongDialect(database string) string {
	return literal("These files are for " + database + ". For another database, delete them and export again with its dialect (--dialect).")
}

type postgresCatalog struct{}

func (postgresCatalog) dialectGuard() string {
	return "SELECT " + wrongDialect("PostgreSQL") + "::text;\n"
}

func (postgresCatalog) columns(table store.Table) string {
	return "SELECT attname AS name FROM pg_catalog.pg_attribute WHERE attrelid = pg_catalog.to_regclass(" + literal(table.Quoted()) + ")"
}

func (postgresCatalog) failIf(query, message string) string {
	return "-- +goose StatementBegin\n" +
		"DO $guard$ BEGIN IF (" + query + ") THEN\n" +
		"  RAISE EXCEPTION " + literal(message) + ";\n" +
		"END IF; END $guard$;\n" +
		"-- +goose StatementEnd\n"
}

type mysqlCatalog struct{}

func (mysqlCatalog) dialectGuard() string {
	return "DO " + wrongDialect("MySQL") + ";\n"
}

func (c mysqlCatalog) columns(table store.Table) string {
	return "SELECT COLUMN_NAME AS name FROM information_schema.COLUMNS" + c.where(table)
}

// indexedColumns returns a query for the first column of each index.
func (c mysqlCatalog) indexedColumns(table store.Table) string {
	return "SELECT COLUMN_NAME AS name FROM information_schema.STATISTICS" + c.where(table) + " AND SEQ_IN_INDEX = 1"
}

func (mysqlCatalog) where(table store.Table) string {
	schema := "DATABASE()"
	if table.Schema != "" {
		schema = literal(table.Schema)
	}
	return " WHERE TABLE_SCHEMA = " + schema + " AND TABLE_NAME = " + literal(table.Name)
}

// failIf needs a message of at most 200 characters, without a comma. MySQL would truncate any other.
func (mysqlCatalog) failIf(query, message string) string {
	return "-- MySQL has no conditional SIGNAL outside stored programs, so an invalid sql_mode carries the message.\n" +
		"SET SESSION sql_mode = IF((" + query + "),\n  " + literal(message) + ",\n  @@SESSION.sql_mode);\n"
}

type sqliteCatalog struct{}

func (sqliteCatalog) dialectGuard() string {
	return "SELECT " + wrongDialect("SQLite") + ", sqlite_version();\n"
}

func (sqliteCatalog) columns(table store.Table) string {
	return "SELECT name FROM pragma_table_info(" + literal(table.Name) + ")"
}

// indexedColumns returns a query for the first column of each index.
func (sqliteCatalog) indexedColumns(table store.Table) string {
	return "SELECT i.name FROM pragma_index_list(" + literal(table.Name) + ") l, pragma_index_info(l.name) i WHERE i.seqno = 0 AND NOT l.partial"
}

// failIf does not use a temporary table: a transaction waits for other writers only if it begins with a write to the
// main database.
func (sqliteCatalog) failIf(query, message string) string {
	return "-- SQLite has no RAISE outside triggers, so the name of a constraint carries the message.\n" +
		"CREATE TABLE IF NOT EXISTS idempotency_migration_guard (failed INTEGER\n  CONSTRAINT " + store.QuoteName(message) + " CHECK (NOT failed));\n" +
		"INSERT INTO idempotency_migration_guard " + query + ";\n" +
		"DROP TABLE idempotency_migration_guard;\n"
}
