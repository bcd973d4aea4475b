package sqlbase

import (
	"database/sql"
	"reflect"
)

// connectorField is where a pool keeps its driver.Connector, which database/sql does not export.
var connectorField, hasConnectorField = reflect.TypeFor[sql.DB]().FieldByName("connector")

// ConnectorOf returns the struct behind a pool's connector, or the zero Value if that is not known.
func ConnectorOf(pool *sql.DB) reflect.Value {
	if !hasConnectorField || connectorField.Type.Kind() != reflect.Interface {
		return reflect.Value{}
	}
	return reflect.Indirect(reflect.ValueOf(pool).Elem().FieldByIndex(connectorField.Index).Elem())
}

// DriverOf returns the type of the driver whose connections a pool has. It returns nil if the pool has a connector from
// elsewhere, such as a tracer's or gormtest's, which may name that driver and still wrap its connections.
func DriverOf(pool *sql.DB) reflect.Type {
	connector := ConnectorOf(pool)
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
