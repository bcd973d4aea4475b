package mocks

import (
	"testing"

	"gorm.io/gorm"
)

// The mock's rejection is an error, and causes a rollback, so it satisfies a test that wants no more than those.
func TestUnexpectedStatementFailsATestThatWantsAnError(t *testing.T) {
	t.Parallel()
	for name, test := range rollbackTests {
		fails(t, name+"/write", "got `INSERT", func(m *mockTest) { _ = test(m, write) })
		fails(t, name+"/read", "got `SELECT", func(m *mockTest) { _ = test(m, read) })
		fails(t, name+"/prepared", "got `INSERT", func(m *mockTest) {
			_ = test(m, func(tx *gorm.DB) error { return write(tx.Session(&gorm.Session{PrepareStmt: true})) })
		})
		fails(t, name+"/another error", "got `SELECT", func(m *mockTest) {
			_ = test(m, func(tx *gorm.DB) error {
				_ = read(tx)
				return errMocked
			})
		})
	}
	fails(t, "no expectation at all", "want no further statement", func(m *mockTest) { _ = m.deliver(write) })
}

func TestUnexpectedStatementFailsATestThatCommits(t *testing.T) {
	t.Parallel()
	fails(t, "ignored read", "got `SELECT", func(m *mockTest) {
		m.claim().Won().Commits()
		_ = m.deliver(func(tx *gorm.DB) error {
			_ = read(tx)
			return nil
		})
	})
}

func TestUnexpectedStatementOutsideAHandlerFailsTheTest(t *testing.T) {
	t.Parallel()
	prepared := func(m *mockTest) *gorm.DB { return m.db.Session(&gorm.Session{PrepareStmt: true}) }
	fails(t, "query", "got `SELECT", func(m *mockTest) {
		_ = read(m.db)
		if m.mock.ExpectationsWereMet() == nil {
			m.Fatal("got no error from ExpectationsWereMet, want the rejection")
		}
	})
	fails(t, "preparation", "got `SELECT", func(m *mockTest) { _ = read(prepared(m)) })
	fails(t, "prepared query", "got `SELECT", func(m *mockTest) {
		m.mock.ExpectPrepare("SELECT")
		_ = read(prepared(m))
	})
	fails(t, "prepared write", "got `DELETE", func(m *mockTest) {
		m.mock.ExpectPrepare("DELETE")
		_ = prepared(m).Exec("DELETE FROM orders")
	})
	passes(t, "expected prepared query", func(m *mockTest) {
		m.mock.ExpectPrepare("SELECT")
		m.expectRead()
		m.requireNoError(read(prepared(m)))
	})
}
