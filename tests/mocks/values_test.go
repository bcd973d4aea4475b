package mocks

import (
	"bytes"
	"crypto/rand"
	"database/sql"
	"database/sql/driver"
	"net/http"
	"strings"
	"testing"

	"github.com/DATA-DOG/go-sqlmock"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
)

// containing is an application's own matcher.
type containing string

func (c containing) Match(value driver.Value) bool { return bytes.Contains(value.([]byte), []byte(c)) }

func (m *mockTest) newInbox() *inbox.Inbox {
	in, err := inbox.New(m.db, inbox.Config{})
	m.requireNoError(err)
	return in
}

func (m *mockTest) add(db *gorm.DB, id, orderingKey, body string) error {
	return m.newInbox().Add(db, inbox.Message{Source: "receipt", ID: id, OrderingKey: orderingKey, Body: []byte(body)})
}

func TestGeneratedResponse(t *testing.T) {
	t.Parallel()
	expecting := func(status int, body any) func(*mockTest) {
		return func(m *mockTest) {
			m.claim().Won().Responds(status, body).Commits()
			_ = m.deliver(func(tx *gorm.DB) error { return idempotency.Respond(tx, 201, order{ID: "o-" + rand.Text()}) })
		}
	}
	passes(t, "any body", expecting(201, sqlmock.AnyArg()))
	passes(t, "matcher", expecting(201, containing(`"ID":"o-`)))
	fails(t, "wrong body", "a body that mocks.containing matches", expecting(201, containing("tea")))
	fails(t, "wrong status", "status 200 and any body", expecting(200, sqlmock.AnyArg()))
}

func TestRawResponse(t *testing.T) {
	t.Parallel()
	header := http.Header{"Location": {"/größe"}}
	respond := func(tx *gorm.DB) error { return idempotency.RespondRaw(tx, 201, header, []byte("ok")) }
	expecting := func(header, body any) func(*mockTest) {
		return func(m *mockTest) {
			m.claim().Won().RespondsRaw(201, header, body).Commits()
			_ = m.deliver(respond)
		}
	}
	passes(t, "exact", expecting(header, "ok"))
	passes(t, "any", expecting(sqlmock.AnyArg(), sqlmock.AnyArg()))
	passes(t, "matchers", expecting(containing("Location"), containing("k")))
	fails(t, "wrong header", "header `{}` and any body", expecting(nil, sqlmock.AnyArg()))
	fails(t, "wrong body", "any header and body `no`", expecting(sqlmock.AnyArg(), []byte("no")))
	fails(t, "wrong method", "needs RespondsRaw", func(m *mockTest) {
		m.claim().Won().Responds(201, sqlmock.AnyArg()).Commits()
		_ = m.deliver(respond)
	})
}

func TestGeneratedMessage(t *testing.T) {
	t.Parallel()
	expecting := func(source, id string, body any) func(*mockTest) {
		return func(m *mockTest) {
			m.expect.Add(source, id).WithBody(body).Succeeds()
			won := m.claim().Won()
			won.Add(source, id).WithOrderingKey("o1").WithBody(body).Succeeds()
			won.Commits()
			if m.add(m.db, rand.Text(), "", "tea "+rand.Text()) == nil {
				_ = m.deliver(func(tx *gorm.DB) error { return m.add(tx, "größe "+rand.Text(), "o1", "tea") })
			}
		}
	}
	passes(t, "any", expecting("receipt", gormtest.AnyID, sqlmock.AnyArg()))
	passes(t, "matcher", expecting("receipt", gormtest.AnyID, containing("tea")))
	fails(t, "wrong body", "mocks.containing", expecting("receipt", gormtest.AnyID, containing("milk")))
	fails(t, "wrong source", `want the message AnyID from "email"`, expecting("email", gormtest.AnyID, sqlmock.AnyArg()))
	fails(t, "wrong ID", `want the message "m"`, expecting("receipt", "m", sqlmock.AnyArg()))
	fails(t, "wrong place", "InTransaction().Add", func(m *mockTest) {
		m.mock.ExpectBegin()
		m.expect.Add("receipt", gormtest.AnyID).Succeeds()
		_ = m.add(m.db.Begin(), "m", "", "")
	})
}

func TestGeneratedOrderingKey(t *testing.T) {
	t.Parallel()
	adding := func(id, key string) func(*mockTest) {
		return func(m *mockTest) {
			m.expect.Add("receipt", gormtest.AnyID).WithOrderingKey(gormtest.AnyID).Succeeds()
			_ = m.add(m.db, id, key, "")
		}
	}
	for _, id := range []string{"m", "größe"} {
		for _, key := range []string{"o1", "größe"} {
			passes(t, id+" "+key, adding(id, key))
		}
	}
	fails(t, "missing key", "WithOrderingKey(AnyID)", adding("m", ""))
	passes(t, "no key with an exact ID", func(m *mockTest) {
		m.expect.Add("receipt", "m").WithOrderingKey("").Succeeds()
		m.requireNoError(m.add(m.db, "m", "", ""))
	})
}

func TestLargeContent(t *testing.T) {
	t.Parallel()
	passes(t, "message and response", func(m *mockTest) {
		won := m.claim().Won()
		won.Add("receipt", "m").Succeeds()
		won.Responds(200, sqlmock.AnyArg()).Commits()
		m.requireNoError(m.deliver(func(tx *gorm.DB) error {
			m.requireNoError(m.add(tx, "m", "", strings.Repeat("x", 2<<20)))
			return idempotency.Respond(tx, 200, strings.Repeat("x", 300<<10))
		}))
	})
}

// passThrough is a driver.ValueConverter that keeps each argument, as pgx does.
type passThrough struct{}

func (passThrough) ConvertValue(value any) (driver.Value, error) { return value, nil }

func TestMocksConverterReceivesTheValuer(t *testing.T) {
	t.Parallel()
	conn, mock, err := sqlmock.New(sqlmock.ValueConverterOption(passThrough{}))
	if err != nil {
		t.Fatal(err)
	}
	db, err := gorm.Open(postgres.New(postgres.Config{Conn: conn}))
	if err != nil {
		t.Fatal(err)
	}
	if err := db.Use(idempotency.New(idempotency.Config{})); err != nil {
		t.Fatal(err)
	}
	name := sql.NullString{String: "tea", Valid: true}
	claim := gormtest.Expect(mock).Claim("shop", "e").Won()
	mock.ExpectExec("UPDATE orders").WithArgs(name).WillReturnResult(sqlmock.NewResult(0, 1))
	claim.Commits()

	_, err = idempotency.Do(db, "shop", "e", nil, func(tx *gorm.DB) error { return tx.Exec("UPDATE orders SET name = ?", name).Error })
	if err != nil {
		t.Error(err)
	}
}
