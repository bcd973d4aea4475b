package postgres

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
	"unicode/utf16"
	"unicode/utf8"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Keys is the table of keys as one delivery uses it. Its statements go to the connection underneath GORM's statement
// cache, which would prepare them again in every transaction and can deadlock a small pool.
type Keys struct {
	Executor

	Table       *Statements // on the configured table
	Locks       *Locks
	Asks        bool          // for the answer: a claim inserts nothing
	Retention   time.Duration // of the claimed key
	HandlerConn gorm.ConnPool // what the handler's statements run on: the transaction, in GORM's statement cache if the pool has one

	ctx      context.Context
	sql      *Statements // for this key
	args     [5]any      // of the claim: the key, its digest and retention, and its lock's number
	answer   [6]any      // of the completion; not in args, which the application's type of connection may have kept
	unlocked bool        // the transaction has taken its share of the server's locks
	batch    int         // how many keys a batch has
	claimed  any         // when the key was claimed, as the claim returned it; nil if somebody has the key

	unmigrated       bool         // a claim of this delivery found that a column is missing
	warnedUnmigrated *atomic.Bool // shared by all deliveries
}

// Connection implements store.Tx.
func (k *Keys) Connection() gorm.ConnPool { return k.HandlerConn }

// keyArgs are the arguments that each statement begins with: source and event id.
func (k *Keys) keyArgs(key store.Key) []any {
	if k.sql == nil {
		k.sql, k.args[0], k.args[1] = k.Table.For(key.Source, key.EventID)
	}
	return k.args[:2:2]
}

// Claim implements store.Tx.
func (k *Keys) Claim(key store.Key, digest []byte) (claimedAt time.Time, won bool, err error) {
	k.keyArgs(key)
	k.args[2], k.args[3] = digest, k.Retention.Microseconds()
	statements := k.claimStatements(k.sql)
	query, args := statements.ClaimUnlocked, k.args[:4]
	if !k.unlocked {
		k.args[4] = LockNumber(key.Source, key.EventID)
		query, args = statements.Claim, k.args[:]
	}
	if k.Asks {
		k.args[2] = LockNumber(key.Source, key.EventID)
		query, args = k.sql.Ask, k.args[:3]
	}
	k.claimed = nil
	err = k.queryClaim("claim key", func(rows *sql.Rows) error { return rows.Scan(&k.claimed) }, query, args...)
	if err == nil && k.claimed != nil {
		err = (*Time)(&claimedAt).Scan(k.claimed)
	}
	return claimedAt, k.claimed != nil, err
}

// Find implements store.Tx.
func (k *Keys) Find(key store.Key) (*store.Row, error) { return k.lookup(k.ctx, key) }

func (k *Keys) lookup(ctx context.Context, key store.Key) (*store.Row, error) {
	args := k.keyArgs(key)
	var row *store.Row
	err := k.Query(ctx, "look up key", func(rows *sql.Rows) error {
		var (
			found  store.Row
			status *int
			header []byte
		)
		if err := rows.Scan((*Bytes)(&found.Digest), &status, (*Bytes)(&header),
			&found.Response.Body, (*Bytes)(&found.Response.Body), (*Time)(&found.ClaimedAt), &found.Complete); err != nil {
			return err
		}
		if status != nil {
			found.Response.Status = *status
		}
		if header != nil && json.Unmarshal(header, &found.Response.Header) != nil { // whose error could quote an answer
			return errors.New("the stored headers are not an object of arrays of strings")
		}
		row = &found
		return nil
	}, k.sql.Lookup, args...)
	return row, err
}

// complete stores the answer on the claimed row. It insists on exactly one row: a handler
// that deleted or answered its own key has no claim any more, and its effect would happen again.
func (k *Keys) complete(answer store.Response) error {
	updated, err := k.Exec(k.ctx, storing, k.sql.Complete, k.completion(answer)...)
	if errors.Is(err, driver.ErrBadConn) {
		return fmt.Errorf("%w: the connection is busy or broken; a handler has to close the rows that it reads", err)
	}
	if err == nil && updated != 1 {
		return errNotOneRow(fmt.Errorf("%d rows match the claimed key, want 1", updated))
	}
	return err
}

func errNotOneRow(cause error) error {
	return fmt.Errorf("idempotency: %s: the handler, or a trigger, deleted the claimed key or answered it, "+
		"or the handler set a search_path that leads to another table of keys, and did not set it back: %w", storing, cause)
}

// completion are the completing statement's arguments: the key, status, headers, body, and which row was claimed.
// Headers are a string and not bytes, and NULL is an untyped nil, so that both mean the same through every driver and
// mode.
func (k *Keys) completion(answer store.Response) []any {
	var header, body any
	if answer.Header != nil {
		header = JSON(answer.Header)
	}
	if answer.Body != nil {
		body = answer.Body
	}
	return append(append(k.answer[:0], k.args[:2]...), answer.Status, header, body, k.claimed)
}

// For returns the statements for a key, and the two halves as these take them. An encoding that the session has set
// would make another key of one that is not ASCII, and the event would take effect again.
func (s *Statements) For(source, eventID string) (statements *Statements, sourceText, eventText string) {
	if isASCII(source) && isASCII(eventID) {
		return s, source, eventID
	}
	return s.Escaped, JSON(source), JSON(eventID)
}

func isASCII(text string) bool {
	return !strings.ContainsFunc(text, func(r rune) bool { return r >= utf8.RuneSelf })
}

// Executor runs a statement, and says what it is for in an error.
type Executor struct{ store.Executor }

// Exec returns how many rows a statement has changed.
func (e Executor) Exec(ctx context.Context, doing, query string, args ...any) (int64, error) {
	rows, err := e.Executor.Exec(ctx, query, args...)
	return rows, statementError(doing, err)
}

// Query calls scan for each row.
func (e Executor) Query(ctx context.Context, doing string, scan func(*sql.Rows) error, query string, args ...any) error {
	return statementError(doing, e.Executor.Query(ctx, scan, query, args...))
}

// storing names the statement that comes after the handler, in errors.
const storing = "store the answer"

// droppedError is why a transaction is aborted although its handler returned nil.
const droppedError = "a statement of the handler failed, and the handler returned nil: return that statement's error"

// statementError says which statement of ours failed, and calls a missing or different table by its name.
func statementError(doing string, err error) error {
	switch {
	case err == nil:
		return nil
	case doing == storing && (Dialect{}).IsTableInaccessible(err): // the claim has just reached the table, so the handler has changed something
		return fmt.Errorf("idempotency: %s: %w; a handler that sets a role or search_path has to set it back before it returns "+
			"(RESET ROLE), or that role needs the rights to SELECT from and UPDATE the table of keys", doing, err)
	case doing == storing && SQLState(err) == "25P02": // in_failed_sql_transaction
		return fmt.Errorf("idempotency: %s: %s: %w", doing, droppedError, err)
	case wrongSchema(err):
		return fmt.Errorf("%w: %s: %w; %s", store.ErrSchema, doing, err, store.MigrateHint)
	}
	return fmt.Errorf("idempotency: %s: %w", doing, err)
}

// How values travel, so that every driver and every setting of the session leaves them as they are.

// JSON is a value of strings as JSON in ASCII, which no encoding that the session has set can change on its way.
func JSON(value any) string {
	text, err := json.Marshal(value)
	if err != nil {
		panic(err) // strings always marshal
	}
	var ascii strings.Builder
	for _, unit := range utf16.Encode([]rune(string(text))) {
		if unit < utf8.RuneSelf {
			ascii.WriteByte(byte(unit))
		} else {
			fmt.Fprintf(&ascii, `\u%04x`, unit)
		}
	}
	return ascii.String()
}

// Bytes is a column of bytes or text that a statement returns by encoded or encodedText. NULL leaves it as it is.
type Bytes []byte

// Scan implements sql.Scanner.
func (b *Bytes) Scan(column any) error {
	var text sql.NullString
	if err := text.Scan(column); err != nil || !text.Valid {
		return err //nolint:wrapcheck // database/sql says which column it is
	}
	decoded, err := base64.StdEncoding.DecodeString(text.String)
	if err != nil {
		return fmt.Errorf("bytes in base64: %w", err)
	}
	*b = decoded
	return nil
}

// Time is a column with a time, as a statement returns it by instant: the microseconds since 2000, in hexadecimal
// digits.
type Time time.Time

// epoch is when PostgreSQL's times begin.
var epoch = time.Date(2000, time.January, 1, 0, 0, 0, 0, time.UTC)

// Scan implements sql.Scanner.
func (t *Time) Scan(column any) error {
	text, isString := column.(string)
	if !isString {
		text = fmt.Sprintf("%s", column) // some drivers give bytes
	}
	bits, err := strconv.ParseUint(text, 16, 64)
	if err != nil {
		return fmt.Errorf("a time in hexadecimal digits: %w", err)
	}
	micros := int64(bits) //nolint:gosec // of two's complement
	if micros == math.MaxInt64 || micros == math.MinInt64 {
		return errors.New("a time that is infinite")
	}
	*t = Time(time.Unix(epoch.Unix()+micros/1e6, micros%1e6*1e3).UTC())
	return nil
}
