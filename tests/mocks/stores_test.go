package mocks

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/DATA-DOG/go-sqlmock"
	"github.com/jackc/pgx/v5/pgconn"
	"gorm.io/gorm"
	"gorm.io/gorm/clause"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// step is a part of a handler, and its expectations. m.db stands for the handle of an existing store.
type step struct {
	expect func(m *mockTest, won gormtest.ExpectedHandler)
	run    func(m *mockTest, tx *gorm.DB)
}

func expectsWrite(m *mockTest, _ gormtest.ExpectedHandler) { m.expectWrite() }
func expectsRead(m *mockTest, _ gormtest.ExpectedHandler)  { m.expectRead() }

func writeAndFail(tx *gorm.DB) error { return errors.Join(write(tx), errMocked) }

func innerCall(db *gorm.DB, handler func(*gorm.DB) error) error {
	_, err := idempotency.Do(db, "shop", "inner", nil, handler)
	return err
}

// violation returns an error that a handler may ignore. On PostgreSQL, it also aborts the statement's savepoint.
func (m *mockTest) violation() error {
	if m.db.Name() == "postgres" {
		return errors.Join(gorm.ErrDuplicatedKey, &pgconn.PgError{Code: "23505"})
	}
	return gorm.ErrDuplicatedKey
}

var steps = map[string]step{
	"write":             {expect: expectsWrite, run: func(m *mockTest, tx *gorm.DB) { m.requireNoError(write(tx)) }},
	"store write":       {expect: expectsWrite, run: func(m *mockTest, _ *gorm.DB) { m.requireNoError(write(m.db)) }},
	"store read":        {expect: expectsRead, run: func(m *mockTest, _ *gorm.DB) { m.requireNoError(read(m.db)) }},
	"store transaction": {expect: expectsWrite, run: func(m *mockTest, _ *gorm.DB) { m.requireNoError(m.db.Transaction(write)) }},
	"store violation": {
		expect: func(m *mockTest, _ gormtest.ExpectedHandler) { m.expectWrite().WillReturnError(m.violation()) },
		run:    func(m *mockTest, _ *gorm.DB) { m.requireError(write(m.db), gorm.ErrDuplicatedKey) },
	},
	"store rollback": {
		expect: expectsWrite,
		run:    func(m *mockTest, _ *gorm.DB) { m.requireError(m.db.Transaction(writeAndFail), errMocked) },
	},
	"nested rollback": {
		expect: expectsWrite,
		run:    func(m *mockTest, tx *gorm.DB) { m.requireError(tx.Transaction(writeAndFail), errMocked) },
	},
	"locking read": {
		expect: expectsRead,
		run:    func(m *mockTest, tx *gorm.DB) { m.requireNoError(read(tx.Clauses(clause.Locking{Strength: "UPDATE"}))) },
	},
	"message": {
		expect: func(_ *mockTest, won gormtest.ExpectedHandler) {
			won.Add("receipt", "m").WithOrderingKey("o1").Succeeds()
		},
		run: func(m *mockTest, _ *gorm.DB) { m.requireNoError(m.add(m.db, "m", "o1", "")) },
	},
	"inner call": {
		expect: func(m *mockTest, won gormtest.ExpectedHandler) {
			inner := won.Claim("shop", "inner").Won()
			m.expectWrite()
			inner.Commits()
		},
		run: func(m *mockTest, tx *gorm.DB) {
			m.requireNoError(innerCall(tx, func(*gorm.DB) error { return write(m.db) }))
		},
	},
	"inner failure": {
		expect: func(m *mockTest, won gormtest.ExpectedHandler) {
			inner := won.Claim("shop", "inner").Won()
			m.expectWrite()
			inner.RollsBack()
		},
		run: func(m *mockTest, tx *gorm.DB) {
			m.requireError(innerCall(tx, func(*gorm.DB) error { return m.db.Transaction(writeAndFail) }), errMocked)
		},
	},
	"inner duplicate": {
		expect: func(_ *mockTest, won gormtest.ExpectedHandler) { won.Claim("shop", "inner").Replayed(200, nil) },
		run:    func(m *mockTest, _ *gorm.DB) { m.requireNoError(innerCall(m.db, write)) },
	},
}

// entryPoints expect and make a successful delivery whose handler is s.
var entryPoints = map[string]func(m *mockTest, s step){
	"Idempotent": func(m *mockTest, s step) {
		won := m.claim().Won()
		s.expect(m, won)
		won.Commits()
		m.requireNoError(m.deliver(s.handler(m)))
	},
	"DoValue in a transaction": func(m *mockTest, s step) {
		m.mock.ExpectBegin()
		won := m.expect.InTransaction().Claim("shop", "e").Won()
		s.expect(m, won)
		won.Responds(200, 7).Commits()
		m.mock.ExpectCommit()
		m.requireNoError(m.db.Transaction(func(tx *gorm.DB) error {
			_, _, err := idempotency.DoValue(tx, "shop", "e", nil, func(tx *gorm.DB) (int, error) { return 7, s.handler(m)(tx) })
			return err
		}))
	},
	"DoBatch": func(m *mockTest, s step) {
		events := []idempotency.Event{{ID: "a"}, {ID: "b"}}
		won := m.expect.Batch("shop", events...).Won()
		s.expect(m, won)
		won.Commits()
		_, err := idempotency.DoBatch(m.db, "shop", events, func(tx *gorm.DB, _ []idempotency.Event) error { return s.handler(m)(tx) })
		m.requireNoError(err)
	},
	"IdempotencyKey": func(m *mockTest, s step) {
		won := m.expect.Claim("http", `POST /orders "ann" k1`).WithEarlierID().Won()
		s.expect(m, won)
		won.RespondsRaw(201, nil, nil).Commits()
		request := httptest.NewRequest(http.MethodPost, "/orders", nil)
		request.Header.Set("Idempotency-Key", `"k1"`)
		middleware := webhook.IdempotencyKey(m.db, func(*http.Request) string { return "ann" })
		m.requireStatus(201, request, middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			s.run(m, m.db.WithContext(r.Context()))
			w.WriteHeader(http.StatusCreated)
		})))
	},
}

func (s step) handler(m *mockTest) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		s.run(m, tx)
		return nil
	}
}

func TestHandlerNeedsOnlyItsOwnSQL(t *testing.T) {
	t.Parallel()
	for entryName, enter := range entryPoints {
		for name, s := range steps {
			passes(t, entryName+"/"+name, func(m *mockTest) { enter(m, s) })
		}
	}
}

func TestBookkeepingCanStillBeExpected(t *testing.T) {
	t.Parallel()
	passes(t, "failing savepoint", func(m *mockTest) {
		m.claim().Won()
		m.mock.ExpectExec("SAVEPOINT idempotency_1").WillReturnError(errMocked)
		m.mock.ExpectRollback()
		m.requireError(m.deliver(func(*gorm.DB) error { return write(m.db) }), errMocked)
	})
	fails(t, "store without Commit", "got `ROLLBACK TO", func(m *mockTest) {
		won := m.claim().Won()
		m.mock.ExpectExec("SAVEPOINT").WillReturnResult(sqlmock.NewResult(0, 0))
		m.expectWrite()
		won.Commits()
		_ = m.deliver(func(*gorm.DB) error {
			tx := m.db.Begin()
			defer tx.Rollback()
			return write(tx)
		})
	})
	fails(t, "missing savepoint", "want ExpectExec(`SAVEPOINT", func(m *mockTest) {
		won := m.claim().Won()
		m.mock.ExpectExec("SAVEPOINT idempotency_1").WillReturnResult(sqlmock.NewResult(0, 0))
		m.expectWrite()
		won.Commits()
		_ = m.deliver(write)
	})
}

func TestBookkeepingHidesNoMistake(t *testing.T) {
	t.Parallel()
	fails(t, "missing write", "want ExpectExec(`INSERT", func(m *mockTest) {
		won := m.claim().Won()
		m.expectWrite()
		m.expectWrite()
		won.Commits()
		_ = m.deliver(func(*gorm.DB) error { return write(m.db) })
	})
	fails(t, "unexpected write", "got `INSERT", func(m *mockTest) {
		m.claim().Won().Commits()
		if err := m.deliver(func(*gorm.DB) error { return write(m.db) }); strings.Contains(err.Error(), "Rows") {
			m.Fatalf("got %v, want no advice about Rows", err)
		}
	})
	fails(t, "unexpected write whose error is ignored", "got `INSERT", func(m *mockTest) {
		m.claim().Won().Commits()
		_ = m.deliver(func(*gorm.DB) error {
			_ = write(m.db)
			return nil
		})
	})
	fails(t, "write that mentions a savepoint", "got `DELETE", func(m *mockTest) {
		m.claim().Won().Commits()
		_ = m.deliver(func(tx *gorm.DB) error { return tx.Exec("DELETE FROM orders -- SAVEPOINT idempotency_1").Error })
	})
	fails(t, "inner call that fails", "unmet", func(m *mockTest) {
		won := m.claim().Won()
		won.Claim("shop", "inner").Won().Commits()
		won.Commits()
		_ = m.deliver(func(tx *gorm.DB) error {
			_ = innerCall(tx, func(*gorm.DB) error { return errMocked })
			return nil
		})
	})
	fails(t, "inner call that succeeds", "unmet", func(m *mockTest) {
		won := m.claim().Won()
		won.Claim("shop", "inner").Won().RollsBack()
		won.Commits()
		_ = m.deliver(func(tx *gorm.DB) error {
			_ = innerCall(tx, func(*gorm.DB) error { return nil })
			return nil
		})
	})
}

// go-sqlmock allows this, although a server would not.
func TestOverlappingTransactionsOnOneConnection(t *testing.T) {
	t.Parallel()
	passes(t, "both commit", func(m *mockTest) {
		m.mock.ExpectBegin()
		m.mock.ExpectBegin()
		m.mock.ExpectCommit()
		m.mock.ExpectCommit()
		pool, err := m.db.DB()
		m.requireNoError(err)
		conn, err := pool.Conn(m.Context())
		m.requireNoError(err)
		outer, err := conn.BeginTx(m.Context(), nil)
		m.requireNoError(err)
		inner, err := conn.BeginTx(m.Context(), nil)
		m.requireNoError(err)
		m.requireNoError(errors.Join(inner.Commit(), outer.Commit(), conn.Close()))
	})
}

// A test that expects a store's savepoint need not expect the rollback to it, if the delivery rolls back too.
func TestFailingStoreWithAnExpectedSavepoint(t *testing.T) {
	t.Parallel()
	for name, store := range map[string]func(*gorm.DB) error{
		"write":       write,
		"transaction": func(db *gorm.DB) error { return db.Transaction(write) },
	} {
		passes(t, name, func(m *mockTest) {
			won := m.claim().Won()
			m.mock.ExpectExec("SAVEPOINT idempotency_1").WillReturnResult(sqlmock.NewResult(0, 0))
			m.expectWrite().WillReturnError(errMocked)
			won.RollsBack()
			m.requireError(m.deliver(func(*gorm.DB) error { return store(m.db) }), errMocked)
		})
	}
}
