package mocks

import (
	"cmp"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// rollbackTests expect a handler to roll back. Each calls the handler, and returns the call's error.
var rollbackTests = map[string]func(m *mockTest, handler func(*gorm.DB) error) error{
	"standalone": func(m *mockTest, handler func(*gorm.DB) error) error {
		m.claim().Won().RollsBack()
		return m.deliver(handler)
	},
	"in a transaction": func(m *mockTest, handler func(*gorm.DB) error) error {
		m.mock.ExpectBegin()
		m.expect.InTransaction().Claim("shop", "e").Won().RollsBack()
		m.mock.ExpectRollback()
		return m.db.Transaction(func(tx *gorm.DB) error {
			_, err := idempotency.Do(tx, "shop", "e", nil, handler)
			return err
		})
	},
	"in a handler": func(m *mockTest, handler func(*gorm.DB) error) error {
		outer := m.claim().Won()
		outer.Claim("shop", "inner").Won().RollsBack()
		outer.RollsBack()
		return m.deliver(func(tx *gorm.DB) error {
			_, err := idempotency.Do(tx, "shop", "inner", nil, handler)
			return err
		})
	},
}

func TestRollsBackFailsIfTheHandlerSucceeds(t *testing.T) {
	t.Parallel()
	responds := func(tx *gorm.DB) error { return idempotency.Respond(tx, 201, "created") }
	for _, table := range []string{"idempotency_keys", "event_keys", "billing.event_keys"} {
		for name, test := range rollbackTests {
			run := func(m *mockTest, handler func(*gorm.DB) error) error {
				m.useOwnHandle(gorm.Config{}, idempotency.Config{Table: table})
				m.expect = m.expect.WithTable(table)
				return test(m, handler)
			}
			prefix := table + "/" + name
			fails(t, prefix+"/with a response", "the handler succeeded", func(m *mockTest) { _ = run(m, responds) })
			fails(t, prefix+"/without a response", "gormtest: ", func(m *mockTest) { _ = run(m, func(*gorm.DB) error { return nil }) })
			passes(t, prefix+"/an error after Respond", func(m *mockTest) {
				m.requireError(run(m, func(tx *gorm.DB) error { return cmp.Or(responds(tx), errMocked) }), errMocked)
			})
		}
	}
}

func TestRollsBackFindsAnIgnoredViolation(t *testing.T) {
	t.Parallel()
	for name, store := range map[string]func(m *mockTest, tx *gorm.DB) error{
		"tx":         func(_ *mockTest, tx *gorm.DB) error { return write(tx) },
		"own handle": func(m *mockTest, _ *gorm.DB) error { return write(m.db) },
	} {
		run := func(m *mockTest, onError func(tx *gorm.DB, err error) error) error {
			won := m.claim().Won()
			m.expectWrite().WillReturnError(gorm.ErrDuplicatedKey)
			won.RollsBack()
			return m.deliver(func(tx *gorm.DB) error { return onError(tx, store(m, tx)) })
		}
		passes(t, name+"/returns it", func(m *mockTest) {
			m.requireError(run(m, func(_ *gorm.DB, err error) error { return err }), gorm.ErrDuplicatedKey)
		})
		fails(t, name+"/returns nil", "gormtest: ", func(m *mockTest) {
			_ = run(m, func(*gorm.DB, error) error { return nil })
		})
		fails(t, name+"/responds", "the handler succeeded", func(m *mockTest) {
			_ = run(m, func(tx *gorm.DB, _ error) error { return idempotency.Respond(tx, 201, "created") })
		})
	}
}
