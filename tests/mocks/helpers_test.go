// Package mocks tests that a test with gormtest.NewMock needs only the application's SQL, in every dialect.
package mocks

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/DATA-DOG/go-sqlmock"
	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
)

var dialects = map[string]func(gorm.ConnPool) gorm.Dialector{
	"postgres": func(conn gorm.ConnPool) gorm.Dialector { return postgres.New(postgres.Config{Conn: conn}) },
	"mysql":    func(conn gorm.ConnPool) gorm.Dialector { return mysql.New(mysql.Config{Conn: conn}) },
	"mariadb": func(conn gorm.ConnPool) gorm.Dialector {
		return mysql.New(mysql.Config{Conn: conn, ServerVersion: "11.4.0-MariaDB"})
	},
	"sqlite": func(conn gorm.ConnPool) gorm.Dialector { return sqlite.New(sqlite.Config{Conn: conn}) },
}

var errMocked = errors.New("mocked failure")

// mockTest is an application's test. It collects what the mock reports, instead of failing.
type mockTest struct {
	*testing.T

	dialector func(gorm.ConnPool) gorm.Dialector
	db        *gorm.DB
	mock      *gormtest.Mock
	expect    gormtest.Expectations
	failures  []string
	logs      []string
	cleanups  []func()
}

func (m *mockTest) Cleanup(fn func()) { m.cleanups = append(m.cleanups, fn) }

func (m *mockTest) Errorf(format string, args ...any) {
	m.failures = append(m.failures, fmt.Sprintf(format, args...))
}

func (m *mockTest) Logf(format string, args ...any) {
	m.logs = append(m.logs, fmt.Sprintf(format, args...))
}

// passes runs a test in each dialect. The mock must neither fail it nor log anything of its own.
func passes(t *testing.T, name string, test func(m *mockTest)) {
	inEachDialect(t, name, test, func(m *mockTest) {
		if len(m.failures) > 0 || strings.Contains(strings.Join(m.logs, ""), "gormtest:") {
			m.Fatalf("got the failures %q and the logs %q, want none from the mock", m.failures, m.logs)
		}
	})
}

// fails runs a test in each dialect. The mock must fail it once, with a text that contains want.
func fails(t *testing.T, name, want string, test func(m *mockTest)) {
	inEachDialect(t, name, test, func(m *mockTest) {
		if len(m.failures) != 1 || !strings.Contains(m.failures[0], want) {
			m.Fatalf("got the failures %q, want one with %q", m.failures, want)
		}
	})
}

func inEachDialect(t *testing.T, name string, test, check func(m *mockTest)) {
	for dialect, dialector := range dialects {
		t.Run(name+"/"+dialect, func(t *testing.T) {
			t.Parallel()
			m := &mockTest{T: t, dialector: dialector}
			m.db, m.mock = gormtest.NewMockWith(m, dialector)
			m.expect = gormtest.Expect(m.mock)
			test(m)
			for _, cleanup := range slices.Backward(m.cleanups) {
				cleanup()
			}
			check(m)
		})
	}
}

type order struct{ ID string }

func write(db *gorm.DB) error { return db.Create(&order{ID: "o1"}).Error }
func read(db *gorm.DB) error  { return db.Find(&order{}).Error }

func (m *mockTest) expectWrite() *sqlmock.ExpectedExec {
	return m.mock.ExpectExec("INSERT INTO .orders.").WithArgs("o1").WillReturnResult(sqlmock.NewResult(0, 1))
}

func (m *mockTest) expectRead() {
	m.mock.ExpectQuery("FROM .orders.").WillReturnRows(sqlmock.NewRows([]string{"id"}).AddRow("o1"))
}

// claim expects the event of deliver.
func (m *mockTest) claim() gormtest.ExpectedClaim { return m.expect.Claim("shop", "e") }

func (m *mockTest) deliver(handler func(*gorm.DB) error, opts ...idempotency.Option) error {
	_, err := idempotency.Wrap(m.db).Idempotent("shop", "e", []byte("payload"), handler, opts...)
	return err
}

func (m *mockTest) requireError(got, want error) {
	m.Helper()
	if !errors.Is(got, want) {
		m.Fatalf("got %v, want %v", got, want)
	}
}

func (m *mockTest) requireNoError(err error) {
	m.Helper()
	m.requireError(err, nil)
}
