package postgres

import (
	"database/sql"
	"database/sql/driver"
	"encoding/hex"
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// pgx converts arrays, JSON and many other types itself, instead of leaving them to database/sql. This file describes when it
// does, without importing it.

// pgxScanner implements store.ColumnScanner.
type pgxScanner struct{}

// ConverterOf implements store.ColumnScanner.
func (pgxScanner) ConverterOf(dest any) store.Converter {
	for t := reflect.TypeOf(dest); t != nil; t = t.Elem() {
		switch {
		case t.Implements(reflect.TypeFor[sql.Scanner]()):
			return store.DatabaseSQL
		case t.Implements(reflect.TypeFor[bytesScanner]()):
			return store.DriverOnly
		case t == reflect.TypeFor[[]byte](), t == reflect.TypeFor[sql.RawBytes](), t == reflect.TypeFor[time.Time]():
			return store.DatabaseSQL
		case slices.Contains([]reflect.Kind{reflect.Array, reflect.Map, reflect.Slice, reflect.Struct}, t.Kind()):
			return store.EitherOne
		case t.Kind() != reflect.Pointer || t.Name() != "": // A named pointer can point to itself.
			return store.DatabaseSQL
		}
	}
	return store.DatabaseSQL
}

// bytesScanner is pgtype.BytesScanner.
type bytesScanner interface{ ScanBytes(value []byte) error }

// EchoQuery implements store.ColumnScanner.
func (pgxScanner) EchoQuery(column *sql.ColumnType, values []driver.Value) (query string, arg any, err error) {
	typeName := strings.ToLower(column.DatabaseTypeName())
	texts := make([]*string, len(values))
	for i, value := range values {
		texts[i] = textOf(value, typeName)
	}
	array, err := json.Marshal(texts)
	if err != nil {
		return "", nil, err
	}
	if unicode.IsDigit(rune(typeName[0])) {
		typeName = "refcursor" // pgx numbers the types that it does not know, and treats them alike. This one accepts any text.
	}
	quotedType := strings.ReplaceAll(store.QuoteName(typeName), ".", `"."`)
	return "SELECT value::" + quotedType + " FROM pg_catalog.json_array_elements_text($1::text::json)", string(array), nil
}

// textOf returns a value in PostgreSQL's text format, or nil for NULL.
func textOf(value driver.Value, typeName string) *string {
	if data, isBytes := value.([]byte); isBytes && typeName == "bytea" {
		return new(`\x` + hex.EncodeToString(data))
	}
	var text *string
	_ = sql.ConvertAssign(driver.ScanContext{}, &text, value) // This accepts every driver.Value.
	return text
}

// pgxTypes caches the result of hasPgxMethod for each reflect.Type.
var pgxTypes sync.Map

// hasPgxMethod reports whether an argument has a method such as DateValue or TextValue, which pgx prefers to Value.
func hasPgxMethod(argument driver.Valuer) bool {
	argumentType := reflect.TypeOf(argument)
	found, isCached := pgxTypes.Load(argumentType)
	if !isCached {
		found = slices.ContainsFunc(slices.Collect(argumentType.Methods()), isPgxMethod)
		pgxTypes.Store(argumentType, found)
	}
	return found.(bool)
}

// isPgxMethod reports whether method is that of an interface such as pgtype.DateValuer. All but two return a type of that package.
func isPgxMethod(method reflect.Method) bool {
	if !strings.HasSuffix(method.Name, "Value") || method.Type.NumOut() != 2 {
		return false
	}
	returnsPgxType := method.Type.Out(0).PkgPath() == "github.com/jackc/pgx/v5/pgtype"
	return returnsPgxType || method.Name == "BytesValue" || method.Name == "NetipPrefixValue"
}
