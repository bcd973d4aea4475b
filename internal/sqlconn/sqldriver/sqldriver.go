// Package sqldriver finds out whether a pool's connections come straight from a driver, or through a wrapper such as a
// tracer. database/sql does not export a pool's connector, so this package reads that one unexported field of sql.DB.
//
// The package may import only the standard library.
package sqldriver

import (
	"database/sql"
	"reflect"
)

var connectorField, hasConnectorField = reflect.TypeFor[sql.DB]().FieldByName("connector")

// Works reports whether sql.DB has the expected field on this Go version. If not, every pool counts as wrapped.
func Works() bool { return hasConnectorField && connectorField.Type.Kind() == reflect.Interface }

// Of returns the type of the driver whose connections a pool has. It returns nil if the pool has a connector from
// elsewhere, such as a tracer's or gormtest's, which may name that driver and still wrap its connections.
func Of(pool *sql.DB) reflect.Type {
	if !Works() {
		return nil
	}
	connector := reflect.Indirect(reflect.ValueOf(pool).Elem().FieldByIndex(connectorField.Index).Elem())
	if !connector.IsValid() {
		return nil
	}
	driver := reflect.Indirect(reflect.ValueOf(pool.Driver()))
	if !driver.IsValid() {
		return nil
	}
	origin := connector.Type().PkgPath()
	if origin != "database/sql" && origin != driver.Type().PkgPath() {
		return nil
	}
	return driver.Type()
}
