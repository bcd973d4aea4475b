package stores_test

import (
	"bytes"
	"errors"
	"net/http"
	"net/http/httptest"
	"regexp"
	"testing"

	"github.com/DATA-DOG/go-sqlmock"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/webhook"
)

var mockedMessage = inbox.Message{Source: "mail", ID: mockEvent, Header: map[string][]string{"A": {"b"}}, Body: []byte(`{"to": 7}`)}

func mockedInbox(t testing.TB, db *gorm.DB) *inbox.Inbox {
	t.Helper()
	in, err := inbox.New(db, inbox.Config{})
	requireNoError(t, err)
	in.Handle("mail", func(*gorm.DB, inbox.Message) error { return nil })
	return in
}

func TestMockAdd(t *testing.T) {
	testMockAdd(t, "")
}

func TestMockAddWithOrderingKey(t *testing.T) {
	testMockAdd(t, "größe 7")
}

func testMockAdd(t *testing.T, orderingKey string) {
	message := mockedMessage
	message.OrderingKey = orderingKey
	eachMock(t, func(t *testing.T, d mockDialect) {
		db, mock := gormtest.NewMockWith(t, d.dialector)
		in := mockedInbox(t, db)
		add := func(db *gorm.DB) error { return in.Add(db, message) }
		check := func(err, want error) {
			t.Helper()
			if !errors.Is(err, want) {
				t.Fatalf("got %v, want %v", err, want)
			}
			requireNoError(t, mock.ExpectationsWereMet())
		}
		expect := gormtest.Expect(mock)

		for _, failure := range []error{errMocked, d.conflict} {
			expect.Add("mail", mockEvent).WithOrderingKey(orderingKey).Succeeds()
			check(add(db), nil)
			expect.Add("mail", mockEvent).WithOrderingKey(orderingKey).Fails(failure)
			check(add(db), failure)

			mock.ExpectBegin()
			expect.InTransaction().Add("mail", mockEvent).WithOrderingKey(orderingKey).Succeeds()
			expect.InTransaction().Add("mail", mockEvent).WithOrderingKey(orderingKey).Fails(failure)
			expect.InTransaction().Add("mail", mockEvent).WithOrderingKey(orderingKey).Succeeds()
			mock.ExpectRollback()
			check(db.Transaction(func(tx *gorm.DB) error { return errors.Join(add(tx), add(tx), add(tx)) }), failure)
		}

		for _, failure := range []error{errMocked, d.violation} {
			handler := expect.Claim("shop", "e").Won()
			handler.Add("mail", mockEvent).WithOrderingKey(orderingKey).Succeeds()
			handler.Commits()
			check(doOnce(db, "e", add), nil)

			handler = expect.Claim("shop", "e").Won()
			handler.Add("mail", mockEvent).WithOrderingKey(orderingKey).Fails(failure)
			handler.RollsBack()
			check(doOnce(db, "e", add), failure)

			handler = expect.Claim("shop", "e").Won()
			handler.Add("mail", mockEvent).WithOrderingKey(orderingKey).Fails(failure)
			handler.Add("mail", mockEvent).WithOrderingKey(orderingKey).Succeeds()
			handler.RollsBack()
			check(doOnce(db, "e", func(tx *gorm.DB) error { return errors.Join(add(tx), add(tx), errMocked) }), failure)

			mock.ExpectBegin()
			handler = expect.InTransaction().Claim("shop", "e").Won()
			handler.Add("mail", mockEvent).WithOrderingKey(orderingKey).Succeeds()
			handler.Add("mail", mockEvent).WithOrderingKey(orderingKey).Fails(failure)
			handler.RollsBack()
			mock.ExpectRollback()
			check(db.Transaction(func(tx *gorm.DB) error {
				return doOnce(tx, "e", func(tx *gorm.DB) error { return errors.Join(add(tx), add(tx)) })
			}), failure)

			handler = expect.Claim("shop", "outer").Won()
			nested := handler.Claim("shop", "inner").Won()
			nested.Add("mail", mockEvent).WithOrderingKey(orderingKey).Fails(failure)
			nested.RollsBack()
			handler.Add("mail", mockEvent).WithOrderingKey(orderingKey).Fails(failure)
			handler.RollsBack()
			check(doOnce(db, "outer", func(tx *gorm.DB) error { return errors.Join(doOnce(tx, "inner", add), add(tx)) }), failure)
		}

		outer := expect.Claim("shop", "outer").Won()
		inner := outer.Claim("shop", "inner").Won()
		inner.Add("mail", mockEvent).WithOrderingKey(orderingKey).Succeeds()
		inner.Commits()
		outer.Add("mail", mockEvent).WithOrderingKey(orderingKey).Succeeds()
		outer.Commits()
		check(doOnce(db, "outer", func(tx *gorm.DB) error { return errors.Join(doOnce(tx, "inner", add), add(tx)) }), nil)
	})
}

func TestMockAddWithBody(t *testing.T) {
	eachMock(t, func(t *testing.T, d mockDialect) {
		db, mock := d.open(t, sqlmock.QueryMatcherEqual)
		requireNoError(t, db.Use(idempotency.New(idempotency.Config{Table: "event_keys"})))
		in := mockedInbox(t, db)
		expected := gormtest.Expect(mock).WithTable("event_keys").Add("mail", "1")
		large := bytes.Repeat([]byte{0xff}, 1<<20)
		for body, want := range map[string]any{"": nil, `{"b": 1, "a": 2}`: map[string]int{"a": 2, "b": 1}, string(large): large} {
			if db.Name() == "mysql" && len(body) == len(large) { // Add's godoc tells a test to expect this itself.
				mock.ExpectQuery("SELECT @@max_allowed_packet").WillReturnRows(sqlmock.NewRows([]string{"limit"}).AddRow(64 << 20))
			}
			expected.WithBody(want).Succeeds()
			requireNoError(t, in.Add(db, inbox.Message{Source: "mail", ID: "1", Body: []byte(body)}))
		}
		requireNoError(t, mock.ExpectationsWereMet())
	})
}

func TestMockFindsAWrongMessage(t *testing.T) {
	const got = "got the message \"evt_1\" from \"mail\" with body `{\"to\": 7}`, want the message "
	eachMock(t, func(t *testing.T, d mockDialect) {
		for want, expect := range map[string]func(gormtest.Expectations){
			`"other" from "mail"`:                  func(e gormtest.Expectations) { e.Add("mail", "other").Succeeds() },
			`"evt_1" from "sms"`:                   func(e gormtest.Expectations) { e.Add("sms", "evt_1").Succeeds() },
			"\"evt_1\" from \"mail\" with body ``": func(e gormtest.Expectations) { e.Add("mail", "evt_1").WithBody(nil).Succeeds() },
		} {
			assertToolFailure(t, regexp.QuoteMeta(got+want), func(t testing.TB) {
				db, mock := gormtest.NewMockWith(t, d.dialector)
				expect(gormtest.Expect(mock))
				_ = mockedInbox(t, db).Add(db, inbox.Message{Source: "mail", ID: "evt_1", Body: mockedMessage.Body})
			})
		}
	})
}

func TestMockFindsAWrongOrderingKey(t *testing.T) {
	eachMock(t, func(t *testing.T, d mockDialect) {
		for _, c := range []struct{ added, expected, failure string }{
			{added: "a", expected: "b", failure: `got .*WithOrderingKey\("a"\).*want .*WithOrderingKey\("b"\)`},
			{added: "a", failure: `got the message "1" from "mail" \(WithOrderingKey\("a"\)\).*, want the message "1" from "mail"`},
			{expected: "b", failure: `want the message "1" from "mail" \(WithOrderingKey\("b"\)\)`},
		} {
			assertToolFailure(t, c.failure, func(t testing.TB) {
				db, mock := gormtest.NewMockWith(t, d.dialector)
				gormtest.Expect(mock).Add("mail", "1").WithOrderingKey(c.expected).Succeeds()
				_ = mockedInbox(t, db).Add(db, inbox.Message{Source: "mail", ID: "1", OrderingKey: c.added})
			})
		}
	})
}

func TestMockInboxEndpoint(t *testing.T) {
	eachMock(t, func(t *testing.T, d mockDialect) {
		db, mock := gormtest.NewMockWith(t, d.dialector)
		endpoint := mockedInbox(t, db).Webhook(webhook.Stripe("secret"), func(*gorm.DB, webhook.Event) error { return nil })
		event := gormtest.Stripe(1, 1)
		gormtest.Expect(mock).Add(event.Source, event.EventID).WithBody(event.Body).Succeeds()
		response := httptest.NewRecorder()
		endpoint.ServeHTTP(response, event.Request("secret"))
		if response.Code != http.StatusOK {
			t.Errorf("got status %d, want 200", response.Code)
		}
	})
}
