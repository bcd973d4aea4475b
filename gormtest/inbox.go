package gormtest

import (
	"database/sql/driver"
	"fmt"
	"testing"

	"github.com/DATA-DOG/go-sqlmock"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/migrations"
)

// MigrateInbox creates the table of package inbox, which [Open] and [DSN] do not. db may be any handle with the plugin,
// on any supported database. Missing tables for the keys are created too.
//
// Call it before [Hammer] or [CrashPoints], which treat Inbox.Add like any other write. To test a webhook's handler
// with them, pass it to webhook.Handler: the inbox's endpoint stores every delivery, and claims no key itself.
func MigrateInbox(t testing.TB, db *gorm.DB) {
	t.Helper()
	if err := migrate(db, migrations.WithInbox()); err != nil {
		t.Fatalf("gormtest: create the inbox table: %v", err)
	}
}

// Add expects a call of Inbox.Add in package inbox, for a message with this source and ID. Nothing is queued until you
// specify the outcome:
//
//	gormtest.Expect(mock).Add("receipts", "evt_1").WithBody(receipt).Succeeds()
//
// For a call in a handler, use [ExpectedHandler.Add]. For one in your own transaction, first call
// [Expectations.InTransaction]. Workers cannot be mocked: call your handler directly, or use a real database.
//
// On MySQL, expect "SELECT @@max_allowed_packet" yourself before a message of about 1 MiB or more.
func (e Expectations) Add(source, id string) ExpectedAdd {
	return ExpectedAdd{call: call{handle: e, source: source, eventID: id}}
}

// Add expects a call of Inbox.Add inside this handler, on its handle.
func (h ExpectedHandler) Add(source, id string) ExpectedAdd { return h.nested().Add(source, id) }

// ExpectedAdd is a call of Inbox.Add whose outcome is not specified yet. It accepts any header.
type ExpectedAdd struct {
	call call

	// body is nil to accept any.
	body []byte
}

// WithBody returns a copy that also checks the message's body. body is a []byte, or a value to encode as JSON; nil means
// an empty body. JSON is compared by value, and anything else byte for byte.
func (a ExpectedAdd) WithBody(body any) ExpectedAdd {
	a.body = append([]byte{}, encodeBody(body)...)
	return a
}

// Succeeds expects the message to be stored.
func (a ExpectedAdd) Succeeds() { a.call.newScript().addMessage(expectedMessage{body: a.body}) }

// Fails expects the INSERT, and so the call, to fail with err.
//
// On MySQL outside a transaction, do not use error 1048, after which Add tries again.
func (a ExpectedAdd) Fails(err error) {
	a.call.newScript().addMessage(expectedMessage{body: a.body, err: err})
}

// expectedMessage is the INSERT of a message.
type expectedMessage struct {
	// body is nil to accept any.
	body []byte

	// err is nil if the statement succeeds.
	err error
}

// messageArgCount is the number of arguments of that INSERT. On every database they are the ID, the source, the body's
// hash, the retention, the header and the body.
const messageArgCount = 6

// insertMessage expects the INSERT of a message. id and source have the type that the store sends.
func (c call) insertMessage(statement string, id, source driver.Value, message expectedMessage) {
	body := sqlmock.AnyArg()
	if message.body != nil {
		body = bodyMatcher{want: message.body, equal: equalJSON}
	}
	c.handle.exec(statement, id, source, sqlmock.AnyArg(), sqlmock.AnyArg(), sqlmock.AnyArg(), body).
		WillReturnResult(sqlmock.NewResult(0, 1)).
		WillReturnError(message.err)
}

// describeMessage describes the INSERT of a message, given its arguments.
func describeMessage(args []driver.Value) string {
	description := fmt.Sprintf("the message %q from %q", args[0], args[1])
	switch body := args[messageArgCount-1].(type) {
	case bodyMatcher:
		return description + shorten(fmt.Sprintf(" with body %#q", body.want))
	case []byte:
		return description + shorten(fmt.Sprintf(" with body %#q", body))
	}
	return description
}
