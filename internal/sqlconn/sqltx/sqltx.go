// Package sqltx intercepts the moment at which a *sql.Tx returns its connection to the pool.
//
// database/sql has no way to discard a transaction's connection. When a transaction's context ends,
// it rolls back and releases the connection without accepting another statement, so a session setting cannot be
// restored. The transaction may be the application's, which rules out beginning it on a *sql.Conn. This package
// therefore uses three unexported fields of sql.Tx. It checks their types, and does nothing on a Go version where they
// differ: see [CanIntercept].
//
// Its functions accept a *sql.Tx or a struct that embeds one. Calls for one transaction must not be concurrent.
//
// The package may import only the standard library.
package sqltx

import (
	"database/sql"
	"database/sql/driver"
	"reflect"
	"sync/atomic"
)

// DiscardOnEnd makes database/sql close the connection when tx ends, unless keep is called before that.
func DiscardOnEnd(tx any) (keep func()) {
	fields, ok := fieldsOf(tx)
	if !ok {
		return func() {}
	}
	var release func(error)
	fields.ifOpen(func() {
		release = *fields.release
		*fields.release = func(error) { release(driver.ErrBadConn) }
	})
	return func() {
		fields.ifOpen(func() { *fields.release = release })
	}
}

// DiscardOnEndIf makes database/sql close the connection if discard is true when tx ends. Any goroutine may change discard.
func DiscardOnEndIf(tx any, discard *atomic.Bool) {
	fields, ok := fieldsOf(tx)
	if !ok {
		return
	}
	fields.ifOpen(func() {
		release := *fields.release
		*fields.release = func(err error) {
			if discard.Load() {
				err = driver.ErrBadConn
			}
			release(err)
		}
	})
}

// CanIntercept reports whether sql.Tx has the fields that this package needs.
func CanIntercept() bool {
	_, ok := fieldsOf(new(sql.Tx))
	return ok
}

type readLocker interface {
	RLock()
	RUnlock()
}

// txFields points into a sql.Tx.
type txFields struct {
	closeMu readLocker
	done    *atomic.Bool
	release *func(error)
}

// ifOpen runs change unless the transaction has ended. It synchronizes as a statement does: Commit and Rollback set
// done and wait for the lock before they release the connection.
func (f txFields) ifOpen(change func()) {
	f.closeMu.RLock()
	defer f.closeMu.RUnlock()
	if !f.done.Load() {
		change()
	}
}

// fieldsOf returns false if conn is not a transaction, or sql.Tx does not have the expected fields.
func fieldsOf(conn any) (txFields, bool) {
	tx := unwrap(conn)
	if tx == nil {
		return txFields{}, false
	}
	closeMu, hasCloseMu := fieldPointer(tx, "closemu").(readLocker)
	done, hasDone := fieldPointer(tx, "done").(*atomic.Bool)
	release, hasRelease := fieldPointer(tx, "releaseConn").(*func(error))
	if !hasCloseMu || !hasDone || !hasRelease {
		return txFields{}, false
	}
	return txFields{closeMu: closeMu, done: done, release: release}, true
}

// unwrap returns the *sql.Tx that conn is or embeds, or nil.
func unwrap(conn any) *sql.Tx {
	if tx, ok := conn.(*sql.Tx); ok {
		return tx
	}
	wrapper := reflect.Indirect(reflect.ValueOf(conn))
	if wrapper.Kind() != reflect.Struct {
		return nil
	}
	embedded := wrapper.FieldByName("Tx")
	if !embedded.IsValid() {
		return nil
	}
	return unwrap(embedded.Interface())
}

// fieldPointer returns a pointer to a field of tx, or nil if there is no such field.
func fieldPointer(tx *sql.Tx, name string) any {
	field := reflect.ValueOf(tx).Elem().FieldByName(name)
	if !field.IsValid() {
		return nil
	}
	return reflect.NewAt(field.Type(), field.Addr().UnsafePointer()).Interface()
}
