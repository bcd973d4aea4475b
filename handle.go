package idempotency

import (
	"reflect"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"
)

// handlerDB returns the handler's tx. Like the tx of GORM's Transaction, it inherits the conditions of the caller's
// handle, such as a tenant's. Most handles have none, and take a path with fewer allocations.
func (c *call) handlerDB(conn gorm.ConnPool) *gorm.DB {
	if inheritsStatement(c.db) {
		tx := c.db.Session(&gorm.Session{Context: &c.scope})
		tx.Statement.ConnPool = conn
		return tx
	}
	tx := c.db.Session(&gorm.Session{NewDB: true})
	c.statement = gorm.Statement{
		DB:        tx,
		ConnPool:  conn,
		Context:   &c.scope,
		Clauses:   map[string]clause.Clause{},
		SkipHooks: c.db.Statement.SkipHooks,
		Unscoped:  c.db.Statement.Unscoped,
	}
	tx.Statement = &c.statement
	return tx
}

// inheritsStatement reports whether the conditions and settings of a handle's Statement apply to its operations. GORM
// has no API for this: a new session has the Statement of the handle that it was created from either way.
func inheritsStatement(db *gorm.DB) bool { return intField(db, cloneField) != 1 }

// transactionTimeout returns GORM's limit for a transaction whose context has no deadline.
func transactionTimeout(db *gorm.DB) time.Duration { return time.Duration(intField(db, timeoutField)) }

// These fields are read by reflection: clone is unexported, and GORM added DefaultTransactionTimeout in 1.30.0.
var (
	cloneField   = fieldIndex("clone")
	timeoutField = fieldIndex("DefaultTransactionTimeout")
)

// fieldIndex returns the index of a field of gorm.DB, or nil if this version of GORM does not have it.
func fieldIndex(name string) []int {
	field, _ := reflect.TypeFor[gorm.DB]().FieldByName(name)
	return field.Index
}

// intField returns the value of a field, or 0 for a nil index.
func intField(db *gorm.DB, index []int) int64 {
	if index == nil {
		return 0
	}
	return reflect.ValueOf(db).Elem().FieldByIndex(index).Int()
}
