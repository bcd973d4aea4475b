package idempotency

import (
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Do makes fc's database effect happen exactly once for the event (source, id), however often and wherever it is
// delivered. It claims the key, runs fc in the same transaction, stores the answer that fc gave with [Respond], and
// commits; a duplicate gets the stored answer and fc does not run. body is the payload as it was received: of it only a
// digest is stored, and an event that comes back with another payload is refused. It may be nil.
//
// Every GORM statement that fc makes on db's database runs in the call's transaction, whatever handle makes the
// statement, unless Config.ContextOnly is set: see docs/existing-apps.md.
//
// fc should not wait for anything outside of the database, since it holds the key and a connection. Its error is
// returned, and rolls everything back: the next delivery runs fc again. A panic continues after the rollback.
//
// The transaction commits after fc has returned, so a mutex that protects rows must be taken with [Lock].
//
// The handle that fc is given carries what db.Transaction would hand on: conditions, scopes and settings.
//
// On a handle of a pool or of one connection the call is standalone: it begins and ends its own transaction, at READ
// COMMITTED unless Config.Isolation or [WithTxOptions] sets a level. While another delivery holds the key it waits,
// holding no connection, up to Config.Wait, SourceConfig.Wait or [WithWait], or to the context's deadline. When Do
// returns without an error, the effect is durable.
//
// In a transaction, and inside another handler, the call is joined: it never waits, and the Result is Provisional until
// that transaction commits. After an error nothing of the call is in the transaction, which you can go on with, unless
// the connection broke: then your transaction is rolled back too.
//
// Result is nil exactly when the error is not. Errors, all of which leave nothing written:
//   - [InvalidKeyError], [ConfigError] for an option, [ErrUnsupported] for a handle or fc that is nil, a handle in
//     dry-run mode, or WithTxOptions in a joined call; [ErrNotRegistered]; the error that db already carries. No SQL
//     has run.
//   - [ErrInFlight] when another delivery holds the key for longer than the wait.
//   - [DigestMismatchError] when the payload differs from the one that claimed the key.
//   - [RefusedError] when a statement of fc was refused, whatever fc returned, and for a call inside another database's
//     handler; [ErrReentrant] when the handler around the call holds this very key.
//   - [ErrSchema] when the table is missing or different.
//   - [ErrOutcomeUnknown] when nobody knows whether the commit took place. This one may have taken effect.
//   - [ErrHandlerTimeout] when fc exceeds Config.HandlerTimeout.
//   - a transient database error, such as a lock timeout, that fc ignored without retrying the statement.
//   - the context's error, fc's, and the database's.
func Do(db *gorm.DB, source, id string, body []byte, fc func(tx *gorm.DB) error, opts ...Option) (*Result, error) {
	c, err := newEventCall(db, source, id, body, opts)
	if err != nil {
		return nil, err
	}
	if fc == nil {
		return nil, errNilHandler()
	}
	return c.run(fc)
}

// DoValue is [Do] for a handler whose answer is a value: it is stored as JSON with status 200, and a duplicate gets it
// decoded. The first caller too gets the value that its JSON decodes to, so that all deliveries get the same. A value
// whose JSON does not decode into a T is refused with [ErrInvalidResponse] before anything is committed, and so is a T
// of []byte. A nil interface is stored as no body, which decodes to the zero T.
//
// The zero T comes with every error, which are those of Do. [Respond] inside fc is [ErrAlreadyResponded]. One error
// comes with a non-nil Result: a stored body, written by an earlier version of the handler perhaps, that does not
// decode into a T. The event has taken effect, and the Result holds its answer.
func DoValue[T any](db *gorm.DB, source, id string, body []byte, fc func(tx *gorm.DB) (T, error), opts ...Option) (T, *Result, error) {
	var value, zero T
	c, err := newEventCall(db, source, id, body, opts)
	if err != nil {
		return zero, nil, err
	}
	if fc == nil {
		return zero, nil, errNilHandler()
	}
	if _, isBytes := any(zero).([]byte); isBytes {
		return zero, nil, fmt.Errorf("%w: a value of type []byte: use Do with RespondRaw", ErrInvalidResponse)
	}
	c.responseClosed = true
	handler := func(tx *gorm.DB) error {
		returned, err := fc(tx)
		if err != nil {
			return err
		}
		text, err := jsonBody(any(returned))
		if err != nil {
			return err
		}
		if err := decodeValue(&Result{Body: text}, &value); err != nil {
			return withHiddenCause(fmt.Errorf("%w: the JSON of a %T does not decode into one", ErrInvalidResponse, returned), err)
		}
		c.response = store.Response{Status: 200, Body: text}
		return c.validateResponse(c.response)
	}
	result, err := c.run(handler)
	if err != nil {
		return zero, nil, err
	}
	if !result.Replayed {
		return value, result, nil
	}
	if err := decodeValue(result, &value); err != nil {
		return zero, result, err
	}
	return value, result, nil
}

// Replay returns the answer that is stored for an event, as a duplicate gets it from [Do], and runs nothing. It fails
// with [ErrKeyNotFound] if the event has not taken effect, and otherwise as Do does: with [ErrInFlight] while a
// delivery holds the key, and with a [DigestMismatchError] for another payload. Config.Observe is not told.
//
// It does not see a holder in another process on SQLite, nor from a transaction of yours on MySQL.
func Replay(db *gorm.DB, source, id string, body []byte, opts ...Option) (*Result, error) {
	c, err := newEventCall(db, source, id, body, opts)
	if err != nil {
		return nil, err
	}
	return c.replay()
}

func errNilHandler() error { return store.Unsupported("a nil handler") }

func decodeValue(result *Result, value any) error {
	if result.Body == nil {
		return nil
	}
	return result.Decode(value)
}
