package gormtest

import (
	"database/sql/driver"
	"fmt"
	"strings"
	"testing"

	"github.com/DATA-DOG/go-sqlmock"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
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

// AnyID matches any message ID in [Expectations.Add] and [ExpectedHandler.Add]. Use it if the ID is random. A claim
// needs its exact ID.
const AnyID = ""

// Add expects a call of Inbox.Add in package inbox, for a message with this source and ID, which may be [AnyID]. It also
// covers a request to Inbox.Webhook. Nothing is queued until you specify the outcome:
//
//	gormtest.Expect(mock).Add("receipts", "evt_1").WithBody(receipt).Succeeds()
//
// For a call in a handler, use [ExpectedHandler.Add]. For one in your own transaction, first call
// [Expectations.InTransaction]. Workers cannot be mocked: call your handler directly, or use a real database.
//
// On your own mock of MySQL, expect "SELECT @@max_allowed_packet" before a message of about 1 MiB or more.
func (e Expectations) Add(source, id string) ExpectedAdd {
	return ExpectedAdd{call: call{handle: e, source: source, eventID: id}}
}

// Add expects a call of Inbox.Add inside this handler, on its handle.
func (h ExpectedHandler) Add(source, id string) ExpectedAdd { return h.nested().Add(source, id) }

// ExpectedAdd is a call of Inbox.Add whose outcome is not specified yet. It accepts any header.
type ExpectedAdd struct {
	call call

	// body is nil to accept any.
	body sqlmock.Argument

	orderingKey string
}

// WithOrderingKey returns a copy that expects a message with this ordering key. Otherwise the message must have none.
//
// For a generated key, pass [AnyID] both here and to Add. With an exact ID, an empty key means that the message has none.
func (a ExpectedAdd) WithOrderingKey(key string) ExpectedAdd {
	if key == AnyID && a.call.eventID == AnyID {
		key = anyOrderingKey
	}
	a.orderingKey = key
	return a
}

// WithBody returns a copy that also checks the message's body. body is a []byte, or a value to encode as JSON; nil means
// an empty body. JSON is compared by value, and anything else byte for byte. body can also be a sqlmock.Argument, which
// receives a []byte.
func (a ExpectedAdd) WithBody(body any) ExpectedAdd {
	if _, isMatcher := body.(sqlmock.Argument); !isMatcher {
		body = append([]byte{}, encodeBody(body)...) // A message's body is never NULL.
	}
	a.body = matchJSON(body)
	return a
}

// Succeeds expects the message to be stored.
func (a ExpectedAdd) Succeeds() { a.call.newScript().addMessage(a.message(nil)) }

// Fails expects the INSERT, and so the call, to fail with err.
//
// On MySQL outside a transaction, do not use error 1048, after which Add tries again.
func (a ExpectedAdd) Fails(err error) { a.call.newScript().addMessage(a.message(err)) }

func (a ExpectedAdd) message(err error) expectedMessage {
	row := store.NewMessage{MessageID: store.MessageID{Key: a.call.key()}, OrderingKey: a.orderingKey}
	return expectedMessage{row: row, body: a.body, err: err}
}

// expectedMessage is the INSERT of a message.
type expectedMessage struct {
	// row has only the fields that decide the text of the statements.
	row store.NewMessage

	// body is nil to accept any.
	body sqlmock.Argument

	// err is nil if the statement succeeds.
	err error
}

// messageArgCount is the number of arguments of that INSERT. On every database they are the ID, the source, the body's
// hash, the retention, the header and the body. Those of an ordering key follow, and begin with that key. On PostgreSQL, a
// numeric checksum can come last.
const messageArgCount = 6

// anyChecksum is a sqlmock.Argument that matches such a checksum.
type anyChecksum struct{}

func (anyChecksum) Match(arg driver.Value) bool {
	_, isNumber := arg.(int64)
	return isNumber
}

// anyOrderingKey stands for a generated key. No real key has a control character.
const anyOrderingKey = "\x00"

// mockedPosition is the position of every message with an ordering key.
const mockedPosition int64 = 1

// readPosition expects the query that precedes the INSERT of a message with an ordering key, on PostgreSQL and MySQL.
func (e Expectations) readPosition(query string, args []any) {
	expected := matchArgs(args)
	expected[2] = matchID(args[2]) // The ID follows the ordering key and the source.
	e.query(query, expected...).WillReturnRows(sqlmock.NewRows([]string{"position"}).AddRow(mockedPosition))
}

func matchID(id any) driver.Value {
	if id == AnyID {
		return sqlmock.AnyArg()
	}
	return id
}

func matchArgs(args []any) []driver.Value {
	values := make([]driver.Value, len(args))
	for i, arg := range args {
		values[i] = arg
		if arg == anyOrderingKey {
			values[i] = sqlmock.AnyArg()
		}
	}
	return values
}

// insertMessage expects the INSERT of a message. args are what the store would send for message.row.
func (e Expectations) insertMessage(statement string, args []any, message expectedMessage) {
	body := sqlmock.AnyArg()
	if message.body != nil {
		body = message.body
	}
	expected := []driver.Value{matchID(args[0]), args[1], sqlmock.AnyArg(), sqlmock.AnyArg(), sqlmock.AnyArg(), body}
	e.exec(statement, append(expected, matchArgs(args[messageArgCount:])...)...).
		WillReturnResult(sqlmock.NewResult(0, 1)).
		WillReturnError(message.err)
}

// describeInboxSQL describes a statement of Inbox.Add. It returns "" for any other.
func describeInboxSQL(text string, args []driver.Value) string {
	switch {
	case strings.HasPrefix(text, "INSERT") && len(args) >= messageArgCount:
		return describeMessage(args)
	case strings.HasPrefix(text, "SELECT") && strings.Contains(text, "ordering_position DESC") && len(args) > 2:
		return describeMessageID(args[2], args[1]) + describeOrderingKey(args[0])
	}
	return ""
}

func describeMessageID(id, source driver.Value) string {
	if id == sqlmock.AnyArg() {
		return fmt.Sprintf("%sAnyID from %q", messageName, source)
	}
	return fmt.Sprintf("%s%q from %q", messageName, id, source)
}

func describeOrderingKey(key driver.Value) string {
	if key == sqlmock.AnyArg() {
		return " (WithOrderingKey(AnyID))"
	}
	return fmt.Sprintf(" (WithOrderingKey(%q))", key)
}

// describeMessage describes the INSERT of a message, given its arguments.
func describeMessage(args []driver.Value) string {
	description := describeMessageID(args[0], args[1])
	if len(args) > messageArgCount && isOrderingKey(args[messageArgCount]) {
		description += describeOrderingKey(args[messageArgCount])
	}
	if body := args[messageArgCount-1]; body != sqlmock.AnyArg() {
		description += shorten(" with " + describeContent("body", body))
	}
	return description
}

func isOrderingKey(arg driver.Value) bool {
	_, isText := arg.(string)
	return isText || arg == sqlmock.AnyArg()
}
