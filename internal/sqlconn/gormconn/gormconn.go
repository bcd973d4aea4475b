// Package gormconn knows what GORM and its plugins put around a connection.
package gormconn

import (
	"context"
	"database/sql"
	"fmt"
	"reflect"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// ConnOf is what a handle's statements run on, without what is around it.
func ConnOf(db *gorm.DB) gorm.ConnPool { return Unwrap(db.Statement.ConnPool) }

// PoolOf is the pool that a handle was opened with, also for a handle inside a transaction: it stands in the handle's
// Config, and the transaction in its Statement. But Session{PrepareStmt: true} on a transaction puts that into the
// Config too; its statement cache still knows the pool.
func PoolOf(db *gorm.DB) gorm.ConnPool {
	if prepared, ok := db.ConnPool.(*gorm.PreparedStmtTX); ok {
		return Unwrap(prepared.PreparedStmtDB)
	}
	return Unwrap(db.ConnPool)
}

// Unwrap takes off what GORM and plugins put around a pool or transaction: GORM's statement caches, of which there may
// be several, and wrappers that embed a gorm.ConnPool, such as gorm.io/sharding's.
func Unwrap(conn gorm.ConnPool) gorm.ConnPool {
	for {
		switch wrapped := conn.(type) {
		case *sql.DB, *sql.Tx, *sql.Conn, nil:
			return conn
		case *gorm.PreparedStmtTX:
			conn = wrapped.Tx
		case *gorm.PreparedStmtDB:
			conn = wrapped.ConnPool
		case *Pool:
			return wrapped.DB
		default:
			inner := embeddedConnPool(conn)
			if inner == nil {
				return conn
			}
			conn = inner
		}
	}
}

func embeddedConnPool(conn gorm.ConnPool) gorm.ConnPool {
	wrapper := reflect.Indirect(reflect.ValueOf(conn))
	if wrapper.Kind() != reflect.Struct {
		return nil
	}
	field, ok := wrapper.Type().FieldByName("ConnPool")
	if !ok || !field.Anonymous || field.Type != reflect.TypeFor[gorm.ConnPool]() {
		return nil
	}
	inner, _ := wrapper.FieldByIndex(field.Index).Interface().(gorm.ConnPool)
	return inner
}

// InTransaction reports whether a connection is a transaction.
func InTransaction(conn gorm.ConnPool) bool {
	_, ok := conn.(gorm.TxCommitter)
	return ok
}

// IsUnwrapped reports whether nobody but GORM has put something around a statement's connection, which then may be another
// one.
func IsUnwrapped(conn gorm.ConnPool) bool {
	switch wrapped := conn.(type) {
	case *sql.DB, *sql.Tx, *sql.Conn, *Pool:
		return true
	case *gorm.PreparedStmtTX:
		return IsUnwrapped(wrapped.Tx)
	case *gorm.PreparedStmtDB:
		return IsUnwrapped(wrapped.ConnPool)
	}
	return false
}

// CheckComparable refuses a connection that cannot be told apart from others. An application's own may be a struct that
// holds a slice: as a key of a map it would panic.
func CheckComparable(conn gorm.ConnPool) error {
	switch conn.(type) {
	case *sql.DB, *sql.Tx, *sql.Conn: // nearly always
		return nil
	}
	if conn == nil || !reflect.ValueOf(conn).Comparable() {
		return store.Unsupported(fmt.Sprintf("a connection of type %T", conn))
	}
	return nil
}

// BeginTx begins a transaction on a pool or connection. It keeps GORM's statement cache around it, and returns nil with
// an error.
func BeginTx(ctx context.Context, pool gorm.ConnPool, opts *sql.TxOptions) (gorm.ConnPool, error) {
	if around, ok := pool.(*Pool); ok {
		pool = around.DB // the caller knows already that it is in no handler
	}
	var begun gorm.ConnPool
	var err error
	switch beginner := pool.(type) {
	case gorm.TxBeginner:
		// Assigned only when it succeeded: a nil *sql.Tx in an interface is not nil.
		var tx *sql.Tx
		if tx, err = beginner.BeginTx(ctx, opts); err == nil {
			begun = tx
		}
	case gorm.ConnPoolBeginner:
		begun, err = beginner.BeginTx(ctx, opts)
		if err == nil && !InTransaction(Unwrap(begun)) {
			err = store.Unsupported(fmt.Sprintf("a transaction of type %T, which cannot commit", Unwrap(begun)))
		}
	default:
		err = store.Unsupported(fmt.Sprintf("a connection of type %T, which cannot begin a transaction", beginner))
	}
	if err != nil {
		return nil, fmt.Errorf("idempotency: begin: %w", err)
	}
	return begun, nil
}

// Commit commits a transaction of BeginTx.
func Commit(tx gorm.ConnPool) error { return Unwrap(tx).(gorm.TxCommitter).Commit() }

// Rollback rolls it back.
func Rollback(tx gorm.ConnPool) error { return Unwrap(tx).(gorm.TxCommitter).Rollback() }
