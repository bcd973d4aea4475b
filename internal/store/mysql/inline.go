package mysql

import (
	"context"
	"database/sql"
	"encoding/hex"
	"reflect"
	"strconv"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// hasPlainDriver reports whether pool uses go-sql-driver/mysql or a fork of it, with no wrapper such as a tracer.
func hasPlainDriver(pool gorm.ConnPool) bool {
	db, isDB := pool.(*sql.DB)
	if !isDB {
		return false
	}
	connector := gormconn.ConnectorOf(db)
	driver := reflect.Indirect(reflect.ValueOf(db.Driver()))
	if !connector.IsValid() || !driver.IsValid() {
		return false
	}
	// A connector from elsewhere, such as a tracer's or gormtest's, may name the driver and still wrap its connections.
	origin := connector.Type().PkgPath()
	if origin != "database/sql" && origin != driver.Type().PkgPath() {
		return false
	}
	// A wrapper has a field for the driver that it wraps.
	return driver.Kind() == reflect.Struct && driver.NumField() == 0 && driver.Type().Name() == "MySQLDriver"
}

// inlining gives e an inliningConn, if its pool has a plain driver.
func inlining(e store.Executor) store.Executor {
	if hasPlainDriver(e.Pool) {
		e.Conn = inliningConn{ConnPool: e.Conn}
	}
	return e
}

// inliningConn writes arguments into a statement's text. The driver prepares every statement that has arguments, which
// costs a round trip. Keeping statements prepared would save that too, but they would ignore a later USE, and claim keys
// in the wrong database.
//
// It is only for this package's statements, in which every question mark is a placeholder. The logger still receives
// the text with placeholders.
type inliningConn struct{ gorm.ConnPool }

func (c inliningConn) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	if inlined, ok := inline(query, args); ok {
		return c.ConnPool.ExecContext(ctx, inlined)
	}
	return c.ConnPool.ExecContext(ctx, query, args...)
}

func (c inliningConn) QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error) {
	if inlined, ok := inline(query, args); ok {
		return c.ConnPool.QueryContext(ctx, inlined)
	}
	return c.ConnPool.QueryContext(ctx, query, args...)
}

// inline replaces each placeholder with its argument. It reports false if an argument has no literal.
func inline(query string, args []any) (string, bool) {
	if len(args) == 0 || strings.Count(query, "?") != len(args) {
		return "", false
	}
	const typicalLiteral = 64
	text := make([]byte, 0, len(query)+typicalLiteral*len(args))
	for _, arg := range args {
		before, after, _ := strings.Cut(query, "?")
		query = after
		text = append(text, before...)
		switch value := arg.(type) {
		case nil:
			text = append(text, "NULL"...)
		case int64:
			text = strconv.AppendInt(text, value, 10)
		case string:
			text = appendHex(text, []byte(value))
		case sqlbase.TimeText: // It needs no escaping, and the server could take a hexadecimal literal for a number.
			text = append(text, "'"+value+"'"...)
		case []byte:
			text = appendHex(text, value)
		default:
			return "", false
		}
	}
	return string(append(text, query...)), true
}

// appendHex appends a hexadecimal literal, which needs no escaping under any SQL mode or character set.
func appendHex(text, value []byte) []byte {
	text = append(text, "X'"...)
	text = hex.AppendEncode(text, value)
	return append(text, '\'')
}
