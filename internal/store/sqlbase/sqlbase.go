// Package sqlbase holds what the library says to databases other than PostgreSQL alike. There a statement that fails
// undoes itself, and some errors end the whole transaction, while the connection goes on without one.
package sqlbase

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/schema"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltx"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Dialect is what differs between them.
type Dialect interface { //nolint:interfacebloat // most are a few words of SQL, or of an error
	store.Dialect

	// Begin begins a transaction, which is rolled back when ctx ends. The caller ends ctx afterwards.
	Begin(ctx context.Context, pool gorm.ConnPool, options *sql.TxOptions) (gorm.ConnPool, error)

	// Commit ends it. An error means that nothing was kept, or wraps store.ErrOutcomeUnknown.
	Commit(tx gorm.ConnPool) error

	// Claim inserts all of the keys, or none. It returns their time, which is zero if it has found one of them.
	Claim(ctx context.Context, e store.Executor, table string, c Claim) (time.Time, error)

	// Newest stands behind a SELECT that has to find the newest rows, whatever the transaction's snapshot is. held says
	// what to do about the rows that others hold: NOWAIT or SKIP LOCKED.
	Newest(held string) string

	// OnlyCommitted follows the WHERE clause of a non-locking SELECT of keys. It hides the uncommitted rows of other
	// transactions, whatever the session's isolation level is.
	OnlyCommitted(table string) string

	// TableLocked reports whether a statement that has just failed as Held was blocked by a lock on the whole table or
	// database, which says nothing about its key.
	TableLocked(ctx context.Context, e store.Executor, table string) bool

	// DeleteOldest deletes the keys that match a condition and expire first. Its last parameter is how many at most.
	DeleteOldest(table, condition string) string

	// Ago is an expression for the database's current time, less a duration.
	Ago(duration time.Duration) string

	// Problems returns a sentence for each thing that is wrong with a table that has all columns.
	Problems(table store.Table) (query string, args []any)

	// Harmless reports whether a row of Problems can be ignored, for a reason that SQL cannot check.
	Harmless(problem string) bool

	// Recognize lets the methods of store.Dialect classify the error of an unknown driver or a mock, using its text. It
	// is only for errors of the library's own statements: any other text may quote a payload.
	Recognize(err error) error

	// Meaning classifies the error of one of the library's own statements, which may be nil.
	Meaning(err error) Meaning

	// OneWriter reports whether all keys wait for each other, and nobody can tell who holds which.
	OneWriter() bool

	// OneConnection reports whether each connection of a dialector has a database of its own.
	OneConnection(dialector gorm.Dialector) bool

	// Types are the types of the table's columns, by their names.
	Types() map[string]string
}

// Meaning is what an error means for a statement on the table of keys. It is 0 for most errors.
type Meaning int

// The meanings.
const (
	Locked       Meaning = iota + 1 // another transaction is in the way
	DuplicateKey                    // the key is there already
	Missing                         // the table or a column is not there
	ReadOnly                        // the database takes no writes
)

// Database is a database with a table of keys in it.
type Database struct {
	Dialect

	table   store.Table
	name    string   // of the table, as it stands in a statement
	checked sync.Map // the pools on which the table was found to be right
}

const thisKey = " WHERE source = ? AND event_id = ?"

// New is the database with this table.
func New(dialect Dialect, table store.Table) *Database {
	name := dialect.QuoteIdent(table.Name)
	if table.Schema != "" {
		name = dialect.QuoteIdent(table.Schema) + "." + name
	}
	return &Database{Dialect: dialect, table: table, name: name}
}

// QuotedTable returns the table's name as it appears in a statement.
func (d *Database) QuotedTable() string { return d.name }

// LookupStatement returns the query for the row of one key.
func (d *Database) LookupStatement() string {
	return "SELECT payload_digest, response_status, response_header, response_raw IS NOT NULL, response_raw, " +
		"CAST(claimed_at AS CHAR), CAST(completed_at AS CHAR), CAST(expires_at AS CHAR) FROM " + d.name + thisKey
}

// Get is the row of a key, or nil.
func (d *Database) Get(ctx context.Context, e store.Executor, key store.Key) (*store.Record, error) {
	return d.lookup(ctx, e, key, "")
}

func (d *Database) lookup(ctx context.Context, e store.Executor, key store.Key, newest string) (*store.Record, error) {
	var found *store.Record
	err := e.Query(ctx, func(rows *sql.Rows) error {
		found = &store.Record{}
		var hasBody bool
		var claimed, completed, expires *Time
		if err := rows.Scan(&found.Digest, &found.Status, (*[]byte)(&found.Header), &hasBody, &found.Body, &claimed, &completed, &expires); err != nil {
			return err
		}
		if hasBody && found.Body == nil { // some drivers give nil for no bytes
			found.Body = []byte{}
		}
		found.ClaimedAt, found.CompletedAt, found.ExpiresAt = time.Time(*claimed), (*time.Time)(completed), (*time.Time)(expires)
		return nil
	}, d.LookupStatement()+newest, key.Source, key.EventID)
	return found, d.explain("look up key", err)
}

// CheckSchema says what is wrong with the table.
func (d *Database) CheckSchema(ctx context.Context, e store.Executor) error {
	if _, err := d.Get(ctx, e, store.Key{}); err != nil { // the columns
		return err
	}
	var problems []string
	query, args := d.Problems(d.table)
	err := e.Query(ctx, func(rows *sql.Rows) error {
		var problem string
		err := rows.Scan(&problem)
		problems = append(problems, problem)
		return err
	}, query, args...)
	problems = slices.DeleteFunc(problems, d.Harmless)
	if err == nil && len(problems) > 0 {
		return fmt.Errorf("%w: the table %s cannot be used: %s", store.ErrSchema, d.table, strings.Join(problems, "; "))
	}
	return d.explain("check the schema", err)
}

// OnAdopt observes each handle that a plugin is registered on. Only package gormtest replaces it, during package
// initialization, to learn the handle's dialect.
var OnAdopt = func(*gorm.DB, *Database) {}

// ConfigureModel gives the columns of the table's model their types. GORM reads indexes from a field's tag alone.
func (d *Database) ConfigureModel(db *gorm.DB, s *schema.Schema) {
	OnAdopt(db, d)
	if pool, err := db.DB(); err == nil && d.OneConnection(db.Dialector) {
		pool.SetMaxOpenConns(1)
	}
	for name, column := range d.Types() {
		field := s.FieldsByDBName[name]
		field.NotNull = field.NotNull || field.PrimaryKey // SQLite allows NULL in a primary key.
		field.DataType, field.DefaultValue, field.HasDefaultValue, field.Tag = schema.DataType(column), "", false, ""
		field.TagSettings = map[string]string{"TYPE": column}
		if name == "claimed_at" || name == "expires_at" {
			field.TagSettings["INDEX"], field.Tag = "INDEX", `gorm:"index"`
		}
	}
	const postgresOnly = "response_body"
	s.FieldsByDBName[postgresOnly].IgnoreMigration = true
	s.DBNames = slices.DeleteFunc(s.DBNames, func(name string) bool { return name == postgresOnly })
}

// DiscardIfReadOnly keeps the connection of tx from returning to pool if err shows that its server is read-only. After
// a failover, only a new connection reaches the new primary. An application's *sql.Conn stays open.
func (d *Database) DiscardIfReadOnly(pool, tx gorm.ConnPool, err error) {
	_, single := gormconn.Unwrap(pool).(*sql.Conn)
	hasServer := !d.OneWriter()
	if hasServer && !single && d.Meaning(err) == ReadOnly {
		sqltx.DiscardOnEnd(gormconn.Unwrap(tx))
	}
}

// explain says which statement of ours failed, and what to do.
func (d *Database) explain(doing string, err error) error {
	err = d.Recognize(err)
	switch meaning := d.Meaning(err); {
	case err == nil:
		return nil
	case meaning == Missing:
		return fmt.Errorf("%w: %s: %w; %s", store.ErrSchema, doing, err, store.MigrateHint)
	case meaning == ReadOnly:
		return fmt.Errorf("idempotency: %s: %w; connect to the primary, for writing", doing, err)
	case meaning == Locked && d.OneWriter():
		return fmt.Errorf("idempotency: %s: %w; the database has one writer at a time: "+
			"keep transactions short, raise busy_timeout, and begin your own with _txlock=immediate", doing, err)
	}
	return fmt.Errorf("idempotency: %s: %w", doing, err)
}

// Time is a time of the table, in UTC.
type Time time.Time

// Layout is how a time is written, as text.
const Layout = "2006-01-02 15:04:05.000000"

// Scan implements sql.Scanner.
func (t *Time) Scan(column any) error {
	text, isText := column.(string)
	if bytes, ok := column.([]byte); ok {
		text, isText = string(bytes), true
	}
	at, isTime := column.(time.Time)
	if isText {
		var err error
		if at, err = time.Parse("2006-01-02 15:04:05", strings.TrimSuffix(text, "+00:00")); err != nil {
			return err //nolint:wrapcheck // database/sql says which column it is
		}
	} else if !isTime {
		return fmt.Errorf("a time of type %T", column)
	}
	*t = Time(at.UTC())
	return nil
}
