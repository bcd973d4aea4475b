package sqlite

import (
	"context"
	"errors"
	"fmt"
	"os"
	"reflect"
	"slices"
	"strings"

	"gorm.io/gorm"
	"gorm.io/gorm/schema"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// columnTypes has the type of each column.
var columnTypes = map[string]string{
	"source":          "text",
	"event_id":        "text",
	"payload_digest":  "blob",
	"response_status": "integer",
	"response_header": "blob",
	"response_raw":    "blob",
	"claimed_at":      "datetime",
	"completed_at":    "datetime",
	"expires_at":      "datetime",
}

// ConfigureModel implements store.Store. It also limits the pool to one connection if each would have its own database.
func (*Store) ConfigureModel(db *gorm.DB, model *schema.Schema) {
	if pool, err := db.DB(); err == nil && hasDatabasePerConn(db.Dialector) {
		pool.SetMaxOpenConns(1)
	}
	sqlbase.SetColumnTypes(model, columnTypes)
}

// hasDatabasePerConn reports whether each connection of a dialector opens a database of its own. It reads the field
// DSN, which the dialectors of all drivers have.
func hasDatabasePerConn(dialector gorm.Dialector) bool {
	settings := reflect.Indirect(reflect.ValueOf(dialector))
	if settings.Kind() != reflect.Struct {
		return false
	}
	dsn := settings.FieldByName("DSN").String()
	if dsn == "" { // This is a temporary database, unless the application has opened the pool itself.
		conn := settings.FieldByName("Conn")
		return conn.IsValid() && conn.IsZero()
	}
	inMemory := strings.Contains(dsn, ":memory:") || strings.Contains(dsn, "mode=memory")
	shared := strings.HasPrefix(dsn, "file:") && strings.Contains(dsn, "cache=shared")
	return inMemory && !shared
}

// Catalog implements store.Store.
func (s *Store) Catalog() store.Catalog { return Catalog(s.table) }

// CheckSchema implements store.Store. It also checks the journal mode.
func (s *Store) CheckSchema(ctx context.Context, e store.Executor) error {
	problems, err := s.keys.FindProblems(ctx, e, ProblemsQuery, s.table.Name, s.table.Name)
	if err != nil {
		return err
	}
	problems = slices.DeleteFunc(problems, isHarmless)
	if len(problems) == 1 && strings.HasPrefix(problems[0], "journal_mode") {
		return journalError{problem: problems[0]}
	}
	return sqlbase.ProblemsError(s.table, problems)
}

// journalError is a store.ErrSchema without its text, which would blame the table.
type journalError struct{ problem string }

func (e journalError) Error() string { return "idempotency: SQLite's " + e.problem }
func (journalError) Unwrap() error   { return store.ErrSchema }

// ProblemsQuery yields one message for each reason that a table cannot be used. Its arguments are the table's name,
// twice. It requires the type TEXT for the key, because a column of another type may treat "007" as "7".
const ProblemsQuery = `SELECT 'it must have the primary key (source, event_id), as TEXT without a collation, '
  || 'and no other unique index' FROM (
  SELECT group_concat(upper(x.name || ' ' || c.type || ' ' || x.coll)) AS found
  FROM pragma_index_list(?) l, pragma_index_xinfo(l.name) x JOIN pragma_table_info(?) c ON c.name = x.name WHERE l."unique" AND x.key
) WHERE found IS NOT 'SOURCE TEXT BINARY,EVENT_ID TEXT BINARY'
UNION ALL SELECT 'journal_mode OFF disables rollback: use WAL' FROM pragma_journal_mode WHERE journal_mode = 'off'
UNION ALL SELECT '` + memoryJournalProblem + `' || file FROM pragma_journal_mode, pragma_database_list
  WHERE journal_mode = 'memory' AND name = 'main' AND file <> ''`

// memoryJournalProblem is followed by the name of the database file.
const memoryJournalProblem = "journal_mode MEMORY can corrupt the database in a crash: use WAL for "

// isHarmless reports whether a row of ProblemsQuery can be ignored, for a reason that SQL cannot check. A MEMORY journal
// is harmless if the database file does not exist: an in-memory VFS, such as ncruces's memdb, reports a name too.
func isHarmless(problem string) bool {
	file, found := strings.CutPrefix(problem, memoryJournalProblem)
	if !found {
		return false
	}
	_, err := os.Stat(file)
	return errors.Is(err, os.ErrNotExist)
}

// KeyIndexes returns the indexes of a key table.
func KeyIndexes(keys store.Table) []store.Index {
	return []store.Index{
		indexOn(keys, keys.IndexPrefix()+"_claimed_at", "(claimed_at)", "claimed_at"),
		indexOn(keys, keys.IndexPrefix()+"_expires_at", "(expires_at)", "expires_at"),
	}
}

// Catalog returns the checks of a key table's optional tables.
func Catalog(keys store.Table) store.Catalog {
	return store.Catalog{
		Keys:               keys,
		ColumnsQuery:       func(table store.Table) string { return "SELECT name FROM " + tablePragma("table_info", table) },
		MonitoredQuery:     func(store.Table) string { return "SELECT 1" }, // SQLite has no roles.
		InboxProblemsQuery: inboxProblemsQuery(keys.Inbox()),
		FailuresIndex:      indexOn(keys.Failures(), keys.IndexPrefix()+"_failed_at", "(last_at, source, event_id)", "last_at"),
		InboxIndexes:       store.PartialInboxIndexes(keys.Inbox(), keys.IndexPrefix(), indexOn),
		OrderingIndexes:    store.PartialOrderingIndexes(keys.Inbox(), keys.IndexPrefix(), "running = TRUE", indexOn),
	}
}

// indexOn accepts any index that begins with the leading columns, but a partial one only if the definition is partial.
func indexOn(table store.Table, name, definition string, leading ...string) store.Index {
	var conditions []string
	for i, column := range leading {
		const format = "(SELECT lower(c.name) FROM pragma_index_info(l.name%s) c WHERE c.seqno = %d) = '%s'"
		conditions = append(conditions, fmt.Sprintf(format, schemaArgument(table), i, column))
	}
	if isPartial := strings.Contains(definition, " WHERE "); !isPartial {
		conditions = append(conditions, "NOT l.partial")
	}
	index := store.Table{Schema: table.Schema, Name: name} // SQLite expects the schema before the index, not the table.
	return store.Index{
		ExistsQuery: "SELECT 1 FROM " + tablePragma("index_list", table) + " l WHERE " + strings.Join(conditions, " AND "),
		Create:      "CREATE INDEX " + index.Quoted() + " ON " + store.QuoteName(table.Name) + " " + definition,
	}
}

// inboxProblemsQuery requires the type TEXT for the same reason as ProblemsQuery.
func inboxProblemsQuery(inbox store.Table) string {
	return `SELECT '` + store.InboxKeyProblem + `' FROM (
  SELECT group_concat(upper(x.name || ' ' || c.type || ' ' || x.coll)) AS found
  FROM ` + tablePragma("index_list", inbox) + ` l, pragma_index_xinfo(l.name` + schemaArgument(inbox) + `) x
  JOIN ` + tablePragma("table_info", inbox) + ` c ON c.name = x.name WHERE l."unique" AND x.key
) WHERE found IS NOT 'EVENT_ID TEXT BINARY,SOURCE TEXT BINARY,BODY_HASH BLOB BINARY'`
}

func tablePragma(name string, table store.Table) string {
	return "pragma_" + name + "(" + store.QuoteLiteral(table.Name) + schemaArgument(table) + ")"
}

// schemaArgument returns the optional last argument of a pragma function.
func schemaArgument(table store.Table) string {
	if table.Schema == "" {
		return ""
	}
	return ", " + store.QuoteLiteral(table.Schema)
}
