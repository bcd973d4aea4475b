package idempotency

import (
	"reflect"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
)

// handlerDB returns the handler's tx. Like the tx of GORM's Transaction, it inherits the conditions of the caller's
// handle, such as a tenant's. Most handles have none, and take a path with fewer allocations.
func (c *call) handlerDB(conn gorm.ConnPool) *gorm.DB {
	if gormconn.InheritsStatement(c.db) {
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

// timeoutField is read by reflection, because GORM added it in 1.30.0.
var timeoutField, hasTimeoutField = reflect.TypeFor[gorm.DB]().FieldByName("DefaultTransactionTimeout")

// transactionTimeout returns GORM's limit for a transaction whose context has no deadline.
func transactionTimeout(db *gorm.DB) time.Duration {
	if !hasTimeoutField {
		return 0
	}
	return time.Duration(reflect.ValueOf(db).Elem().FieldByIndex(timeoutField.Index).Int())
}
