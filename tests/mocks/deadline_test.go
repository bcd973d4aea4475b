package mocks

import (
	"context"
	"database/sql/driver"
	"testing"
	"time"

	"github.com/DATA-DOG/go-sqlmock"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// onArrival is an argument that calls a function when its statement reaches the mock.
type onArrival func()

func (f onArrival) Match(driver.Value) bool {
	f()
	return true
}

// expectInterrupted expects a delivery whose context ends during a slow statement, and returns that delivery.
func (m *mockTest) expectInterrupted() (deliver func()) {
	ctx, cancel := context.WithCancel(m.Context())
	endSoon := func() { time.AfterFunc(time.Millisecond, cancel) } // A deadline could pass before the statement.
	won := m.claim().Won()
	m.mock.ExpectExec("UPDATE orders").WithArgs(onArrival(endSoon)).WillDelayFor(time.Hour).WillReturnResult(sqlmock.NewResult(0, 1))
	won.RollsBack()
	return func() {
		_, err := idempotency.Do(m.db.WithContext(ctx), "shop", "e", []byte("payload"), func(tx *gorm.DB) error {
			return tx.Exec("UPDATE orders SET id = ?", "o2").Error
		})
		m.requireError(err, context.Canceled)
	}
}

// When a transaction's context ends, database/sql rolls back on another goroutine, which the call does not wait for.
func TestMockWaitsForTheRollbackOfAnEndedContext(t *testing.T) {
	t.Parallel()
	for range 10 {
		passes(t, "at the end of the test", func(m *mockTest) { m.expectInterrupted()() })
		passes(t, "in ExpectationsWereMet", func(m *mockTest) {
			m.expectInterrupted()()
			m.requireNoError(m.mock.ExpectationsWereMet())
		})
		for name, next := range map[string]func(m *mockTest, interrupted func()){
			"before a retry": func(m *mockTest, interrupted func()) {
				m.claim().Won().Commits()
				interrupted()
				m.requireNoError(m.deliver(func(*gorm.DB) error { return nil }))
			},
			"before a query": func(m *mockTest, interrupted func()) {
				m.expectRead()
				interrupted()
				m.requireNoError(read(m.db))
			},
		} {
			passes(t, name, func(m *mockTest) { next(m, m.expectInterrupted()) })
		}
	}
}
