package gormconn

import (
	"database/sql"
	"database/sql/driver"
	"reflect"

	"gorm.io/gorm"
)

// This file reads two unexported fields. Each has a probe, which is false for a version of GORM or Go without it.

var (
	cloneField, hasCloneField         = reflect.TypeFor[gorm.DB]().FieldByName("clone")
	connectorField, hasConnectorField = reflect.TypeFor[sql.DB]().FieldByName("connector")
)

// InheritsStatement reports whether the conditions and settings of a handle's Statement apply to its operations. GORM
// has no API for this: a new session has the Statement of the handle that it was created from either way. If the field
// cannot be read, the result is true, so that a tenant's condition is never dropped.
func InheritsStatement(db *gorm.DB) bool {
	if !hasCloneField || cloneField.Type.Kind() != reflect.Int {
		return true
	}
	return reflect.ValueOf(db).Elem().FieldByIndex(cloneField.Index).Int() != 1
}

// CanReadSession reports whether InheritsStatement distinguishes the two kinds of session.
func CanReadSession() bool {
	db := &gorm.DB{Config: &gorm.Config{}, Statement: &gorm.Statement{}}
	inheriting := db.Session(&gorm.Session{})
	fresh := db.Session(&gorm.Session{NewDB: true})
	return InheritsStatement(inheriting) && !InheritsStatement(fresh)
}

// ConnectorOf returns the struct behind a pool's driver.Connector, or the zero Value if that is not known.
func ConnectorOf(pool *sql.DB) reflect.Value {
	if !CanReadConnector() {
		return reflect.Value{}
	}
	return reflect.Indirect(reflect.ValueOf(pool).Elem().FieldByIndex(connectorField.Index).Elem())
}

// CanReadConnector reports whether sql.DB has the field that ConnectorOf reads.
func CanReadConnector() bool {
	return hasConnectorField && connectorField.Type == reflect.TypeFor[driver.Connector]()
}
