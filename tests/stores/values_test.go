package stores_test

import (
	"database/sql"
	"database/sql/driver"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"os"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	_ "github.com/lib/pq"
	purego "github.com/libtnb/sqlite"
	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// The application shares its pool with the plugin, so the manual's advice on connecting applies to all of its statements.

// advice is a way to connect that the manual recommends.
type advice struct {
	name string

	// plain is how the application connected before.
	plain backend
	// parameters are added to its DSN, and dialector replaces its own, unless it is nil.
	parameters string
	dialector  func(dsn string) gorm.Dialector

	// differences matches all that the manual states next to the advice. It is empty if there must be none.
	differences string
}

var (
	plainPgx    = backend{dialector: postgres.Open, dsn: func(t testing.TB) string { return gormtest.DSN(t) }}
	plainLibpq  = backend{dialector: openLibpq, dsn: plainPgx.dsn}
	plainMySQL  = backend{dialector: mysql.Open, dsn: mysqlserver.DSN}
	plainMattn  = backend{dialector: sqlite.Open, dsn: fileDSN("")}
	plainPureGo = backend{dialector: purego.Open, dsn: fileDSN("")}

	mysqlWithoutParseTime = backend{dialector: mysql.Open, dsn: func(t testing.TB) string { return mysqlserver.DSN(t) + "&parseTime=false" }}
)

func openLibpq(dsn string) gorm.Dialector {
	return postgres.New(postgres.Config{DriverName: "postgres", DSN: dsn})
}

var allAdvice = []advice{
	{name: "pgx", plain: plainPgx},
	{name: "pgx pipelined", plain: plainPgx, dialector: pipeline.Open},
	{name: "pgx behind a pooler", plain: plainPgx, parameters: "default_query_exec_mode=cache_describe"},
	{name: "pgx pipelined behind a pooler", plain: plainPgx, parameters: "default_query_exec_mode=cache_describe", dialector: pipeline.Open},
	{name: "pgx with failover", plain: plainPgx, parameters: "target_session_attrs=read-write&connect_timeout=2"},
	{name: "pgx for a tenant", plain: plainPgx, parameters: "search_path=acme,public"},
	{name: "libpq", plain: plainLibpq},
	{
		name:        "libpq behind a pooler",
		plain:       plainLibpq,
		parameters:  "binary_parameters=yes",
		differences: "rejects (.* bytes|RawMessage) in jsonb|(changes|rejects) decimal bytes in .*|rejects string in bytea",
	},
	{
		name:        "mysql",
		plain:       mysqlWithoutParseTime,
		parameters:  "parseTime=true",
		differences: "misreads date string in (date|timestamp).*",
	},
	{
		name:        "mysql on Galera",
		plain:       plainMySQL,
		parameters:  "interpolateParams=true",
		differences: "misreads .* in float|changes half float in (bigint|boolean)|rejects .* bytes in json",
	},
	{name: "mysql with failover", plain: plainMySQL, parameters: "rejectReadOnly=true"},
	{name: "mysql with a read timeout", plain: plainMySQL, parameters: "readTimeout=5m"},
	{name: "mysql with golang-migrate", plain: plainMySQL, parameters: "multiStatements=true"},
	{name: "sqlite", plain: plainMattn, parameters: "_journal_mode=WAL&_synchronous=FULL&_txlock=immediate"},
	{
		name:       "sqlite without cgo",
		plain:      plainPureGo,
		parameters: "_pragma=busy_timeout(5000)&_pragma=journal_mode(WAL)&_pragma=synchronous(FULL)&_txlock=immediate",
	},
}

// marshaler is the usual way to store a struct as JSON.
type marshaler struct { //nolint:recvcheck // database/sql needs Value on the value, and Scan on the pointer.
	A int `json:"a"`
}

func (m marshaler) Value() (driver.Value, error) { return json.Marshal(m) }
func (m *marshaler) Scan(stored any) error       { return json.Unmarshal(fmt.Appendf(nil, "%s", stored), m) }

var commonValues = map[string]any{
	"string":          `O'Brien \ "é" ? $1 🎉`,
	"empty string":    "",
	"decimal string":  "19.99",
	"date string":     "2027-01-02",
	"JSON string":     `{"a":1}`,
	"UUID string":     "6ba7b810-9dad-11d1-80b4-00c04fd430c8",
	"binary bytes":    []byte{0, 0xff, '\\', '\''},
	"empty bytes":     []byte{},
	"nil bytes":       []byte(nil),
	"decimal bytes":   []byte("12345678"),
	"JSON bytes":      []byte(`{"a":1}`),
	"marshaled bytes": marshaler{A: 1},
	"RawMessage":      json.RawMessage(`{"a":1}`),
	"bool":            true,
	"int":             -42,
	"large int":       int64(math.MaxInt64),
	"uint":            uint(7),
	"Stringer":        time.March,
	"Duration":        90 * time.Second,
	"half float":      2.5,
	"large float":     1234567.891,
	"short float":     float32(19.99),
	"UTC time":        time.Date(2027, time.January, 2, 3, 4, 5, 123456789, time.UTC),
	"local time":      time.Date(2027, time.January, 2, 0, 0, 0, 0, time.FixedZone("", 3600)),
	"zero time":       time.Time{},
	"nil pointer":     (*string)(nil),
	"NullInt64":       sql.NullInt64{Int64: 7, Valid: true},
}

var commonColumns = map[string][]string{
	"postgres": {"text", "bytea", "json", "jsonb", "uuid", "boolean", "bigint", "numeric", "float4", "float8", "date", "timestamp", "timestamptz"},
	"mysql":    {"text", "blob", "json", "boolean", "bigint", "decimal(20,2)", "float", "double", "date", "datetime(3)", "timestamp NULL"},
	"sqlite":   {"text", "blob", "json", "integer", "numeric", "real", "date", "datetime"},
}

func TestAdviceKeepsTheApplicationsValues(t *testing.T) {
	t.Parallel()
	for _, a := range allAdvice {
		t.Run(a.name, func(t *testing.T) {
			t.Parallel()
			documented := regexp.MustCompile("^(" + a.differences + ")$")
			found := a.compare(t)
			for _, difference := range slices.Sorted(maps.Keys(found)) {
				t.Logf("%s: %s", difference, found[difference])
				if !documented.MatchString(difference) {
					t.Errorf("%s: change the advice, or state this next to it", difference)
				}
			}
			if a.differences != "" && len(found) == 0 {
				t.Error("got no difference, so the manual's warning is outdated")
			}
		})
	}
}

// This is the reason why the manual warns of these modes.
func TestModesOfPgxWithoutColumnTypesChangeValues(t *testing.T) {
	t.Parallel()
	for _, mode := range []string{"exec", "simple_protocol"} {
		found := advice{plain: plainPgx, parameters: "default_query_exec_mode=" + mode}.compare(t)
		for _, difference := range slices.Sorted(maps.Keys(found)) {
			t.Logf("%s: %s: %s", mode, difference, found[difference])
		}
		for _, want := range []string{"changes local time in date", "changes marshaled bytes in text", "rejects marshaled bytes in jsonb"} {
			if found[want] == "" {
				t.Errorf("%s: want the difference %q", mode, want)
			}
		}
	}
}

func TestEveryAdvisedParameterIsCompared(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../../docs/reference/databases.md")
	requireNoError(t, err)
	matches := regexp.MustCompile("[`?&](\\w+=[\\w(),-]+)").FindAllSubmatch(page, -1)
	if len(matches) == 0 {
		t.Fatal("the page has no parameter")
	}
	for _, match := range matches {
		parameter := string(match[1])
		if !slices.ContainsFunc(allAdvice, func(a advice) bool { return strings.Contains(a.parameters, parameter) }) {
			t.Errorf("allAdvice lacks %s", parameter)
		}
	}
}

// compare writes and reads each value in each column: with plain GORM, and with the advice both outside and inside a handler.
// It returns the details of each difference, for the pairs that plain GORM accepts.
func (a advice) compare(t *testing.T) map[string]string {
	t.Helper()
	plain, advised := a.open(t)
	differences := make(map[string]string)
	accepted := 0
	for i, column := range commonColumns[plain.Name()] {
		table := valueTable{name: fmt.Sprint("values_", i), observer: plain}
		requireNoError(t, plain.Exec("CREATE TABLE "+table.name+" (v "+column+")").Error)
		for name, value := range commonValues {
			want := table.roundTrip(t, value, func(work func(*gorm.DB) error) error { return work(plain) })
			if want.err != nil {
				continue
			}
			accepted++
			pair := name + " in " + column
			outside := func(work func(*gorm.DB) error) error { return work(advised) }
			inside := func(work func(*gorm.DB) error) error {
				_, err := idempotency.Do(advised, "s", pair, nil, func(tx *gorm.DB) error { return work(advised.WithContext(tx.Statement.Context)) })
				return err
			}
			for _, got := range []roundTrip{table.roundTrip(t, value, outside), table.roundTrip(t, value, inside)} {
				switch {
				case got.err != nil:
					differences["rejects "+pair] = got.err.Error()
				case got.stored != want.stored:
					differences["changes "+pair] = fmt.Sprintf("got %s, want %s", got.stored, want.stored)
				case got.read != want.read && want.read != unreadable:
					differences["misreads "+pair] = fmt.Sprintf("got %s, want %s", got.read, want.read)
				}
			}
		}
	}
	t.Logf("compared %d pairs", accepted)
	if accepted < len(commonValues) {
		t.Fatal("plain GORM has accepted too few values")
	}
	return differences
}

// open returns two handles on one new database.
func (a advice) open(t *testing.T) (plain, advised *gorm.DB) {
	t.Helper()
	dsn := a.plain.dsn(t)
	plain, err := gorm.Open(a.plain.dialector(dsn), &gorm.Config{Logger: logger.Discard})
	requireNoError(t, err)
	pool, err := plain.DB()
	requireNoError(t, err)
	t.Cleanup(func() { pool.Close() })
	requireNoError(t, migrations.Up(t.Context(), pool))

	following := a.plain
	if a.dialector != nil {
		following.dialector = a.dialector
	}
	if strings.Contains(dsn, "?") {
		dsn = strings.TrimSuffix(dsn+"&"+a.parameters, "&")
	} else {
		dsn += " " + strings.ReplaceAll(a.parameters, "&", " ")
	}
	return plain, following.connect(t, dsn, idempotency.Config{})
}

// valueTable has one column, v.
type valueTable struct {
	name string

	// observer shows what is stored, independently of the handle under test.
	observer *gorm.DB
}

// roundTrip is what became of a value.
type roundTrip struct {
	// err is the error of the write.
	err    error
	stored string
	// read is the value in a field of its own type, or unreadable.
	read string
}

const unreadable = "an error"

// roundTrip creates and reads a model whose only field has the value. run provides the handle.
func (v valueTable) roundTrip(t *testing.T, value any, run func(work func(*gorm.DB) error) error) roundTrip {
	t.Helper()
	requireNoError(t, v.observer.Exec("DELETE FROM "+v.name).Error)
	model := reflect.StructOf([]reflect.StructField{{Name: "V", Type: reflect.TypeOf(value)}})
	written := reflect.New(model)
	written.Elem().Field(0).Set(reflect.ValueOf(value))

	result := roundTrip{read: unreadable}
	result.err = run(func(db *gorm.DB) error {
		if err := db.Table(v.name).Create(written.Interface()).Error; err != nil {
			return err
		}
		read := reflect.New(model)
		if db.Table(v.name).Take(read.Interface()).Error == nil {
			result.read = fmt.Sprintf("%#v", read.Elem().Field(0).Interface())
		}
		return nil
	})
	asText := map[string]string{"postgres": "quote_nullable(v)", "mysql": "COALESCE(CAST(v AS BINARY), 'NULL')", "sqlite": "quote(v)"}[v.observer.Name()]
	requireNoError(t, v.observer.Table(v.name).Select(asText).Scan(&result.stored).Error)
	return result
}
