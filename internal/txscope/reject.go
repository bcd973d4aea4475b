package txscope

import (
	"strings"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/txscope/sharedtx"
)

// checkAllowed says why a statement must not run in a part of a handler's work: it would end the transaction, or change the
// keys. A handler that deletes its own key has its effect again at the next delivery.
func (r Router) checkAllowed(part *sharedtx.Subtx, db *gorm.DB, operation string) error {
	s := OwnerOf(part)
	if s == nil {
		return nil
	}
	if text := db.Statement.SQL.String(); text != "" {
		if word, ends := s.Dialect.TxControl(text); ends {
			return s.rejectStatement(db, operation, word+" inside a handler, whose transaction begins and ends with the handler")
		}
		if schema, _ := splitTable(s.Key.Table); schema == "" && sqltext.SetsSearchPath(text) {
			return s.rejectStatement(db, operation, "the connection's next event would look for its key in another table; use SET LOCAL, or name the schema in Config.Table")
		}
	}
	if !isRead(db, operation) && r.writesKeyTable(s.Key.Table, db) {
		return s.rejectStatement(db, operation, "the table of keys holds the handler's own key")
	}
	return nil
}

// rejectStatement keeps a statement from running.
func (s *Scope) rejectStatement(db *gorm.DB, operation, reason string) error {
	return s.Reject(operation, tableOf(db), reason)
}

// tableOf is the table that a statement writes to, for a message.
func tableOf(db *gorm.DB) string {
	if text := db.Statement.SQL.String(); text != "" {
		return sqltext.WrittenTable(text)
	}
	return db.Statement.Table
}

// isRead reports whether a statement changes and locks nothing. A SELECT that calls a function that writes is invisible
// here.
func isRead(db *gorm.DB, operation string) bool {
	if text := db.Statement.SQL.String(); text != "" { // of raw SQL: GORM has not built the text of others yet
		return sqltext.SyntaxOf(db.Name()).IsRead(text) || sqltext.SyntaxOf(db.Name()).IsSavepoint(text)
	}
	_, locks := db.Statement.Clauses[clause.Locking{}.Name()]
	return !locks && (operation == "query" || operation == "row")
}

// writesKeyTable reports whether a write is one to the table of keys, as far as its name tells.
func (r Router) writesKeyTable(keys string, db *gorm.DB) bool {
	schema, table := splitTable(keys)
	if text := db.Statement.SQL.String(); text != "" {
		return sqltext.SyntaxOf(db.Name()).WritesTo(text, schema, table)
	}
	if s := db.Statement.Schema; s != nil && s.ModelType == r.KeyModel {
		return true
	}
	in, name := splitTable(db.Statement.Table)
	return name == table && (schema == "" || in == schema)
}

func splitTable(name string) (schema, table string) {
	dot := strings.LastIndexByte(name, '.')
	return name[:max(dot, 0)], name[dot+1:]
}
