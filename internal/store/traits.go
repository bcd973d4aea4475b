package store

import (
	"context"
	"database/sql"
	"database/sql/driver"

	"gorm.io/gorm"
)

// Traits describes how a database's transactions behave. Package sharedtx gets them once per transaction, and never asks which
// database it is on. A nil field means that the database does not have the feature, or does not need it.
type Traits struct {
	// ErrorAbortsTx reports that a failed statement aborts the transaction until it is rolled back to a savepoint. Otherwise
	// the server rolls back only that statement, or ends the whole transaction: see [Dialect.CheckTxOpen].
	ErrorAbortsTx bool

	// AbortedSQLState is the code with which the server then rejects the transaction's further statements.
	AbortedSQLState string

	// LimitsSavepoints reports that the server becomes slow if a transaction writes inside many savepoints.
	LimitsSavepoints bool

	// ReplacesSavepoints reports that a new savepoint removes an earlier one with the same name.
	ReplacesSavepoints bool

	// AcceptsStatementLists reports that every driver can send several statements in one call.
	AcceptsStatementLists bool

	// HasStoredFunctions reports that a SELECT can call a function that writes.
	HasStoredFunctions bool

	// RejectsChecks reports that the connection rejects the statements with which the library checks on a transaction, or
	// rolls a read-only statement back. The library then does without them.
	RejectsChecks bool

	// CommitGuard encloses work during which COMMIT fails, and rolls back. A database needs it if a claim completes its key,
	// so that an early COMMIT would store that key. It requires AcceptsStatementLists.
	CommitGuard *Enclosure

	// ReadOnly encloses a statement whose writes the server rejects. Its End keeps the statement's settings and cursors.
	ReadOnly *Enclosure

	// ExplainReadOnly returns the error to report for a statement of a nested read-only transaction. err may be nil.
	ExplainReadOnly func(err error) error

	// LeavesToDriver reports whether the driver may convert an argument without calling its method Value.
	LeavesToDriver func(argument driver.Valuer) bool

	// MovedTable detects that a local setting has made the name of the key table refer to another table.
	MovedTable *MovedTableQueries

	ColumnScanner   ColumnScanner
	LocalSettings   LocalSettings
	SettingsWatcher SettingsWatcher
	QueryGuard      QueryGuard
}

// Profile implements the methods of [Store] that describe its database. Each store embeds one.
type Profile struct {
	traits Traits
	isMock bool
}

// NewProfile returns the profile of a real database.
func NewProfile(traits Traits) Profile { return Profile{traits: traits} }

// Traits implements Store.
func (p *Profile) Traits() Traits { return p.traits }

// IsMock implements Store.
func (p *Profile) IsMock() bool { return p.isMock }

// AdaptToMock implements Store.
func (p *Profile) AdaptToMock() {
	p.isMock = true
	p.traits.RejectsChecks = true
	p.traits.CommitGuard = nil
	p.traits.ReadOnly = nil
	p.traits.MovedTable = nil
	p.traits.LocalSettings = nil
	p.traits.SettingsWatcher = nil
	p.traits.LeavesToDriver = func(driver.Valuer) bool { return true } // A mock may have its own converter.
}

// Enclosure has the statements that begin and end a state of a transaction.
type Enclosure struct{ Begin, End string }

// MovedTableQueries has the queries of txscope's search_path.go. The first parameter of each is the table's quoted name.
type MovedTableQueries struct {
	// Identify returns an ID of the table. It has GORM's placeholders.
	Identify string

	// Record affects a row if the table's ID is not the second parameter, and then remembers the new ID until the transaction
	// ends. It has GORM's placeholders.
	Record string

	// IsRecorded returns whether the table has that remembered ID. It has the driver's placeholders.
	IsRecorded string
}

// ColumnScanner describes a driver that scans some types directly into a variable, but only from the row that its connection is
// reading. To scan a buffered value, the server has to return it again.
type ColumnScanner interface {
	// ConverterOf returns who can scan a value into dest.
	ConverterOf(dest any) Converter

	// EchoQuery returns a query, and its one argument, that has a row for each of the column's values.
	EchoQuery(column *sql.ColumnType, values []driver.Value) (query string, arg any, err error)
}

// Converter is who can scan a value into a variable.
type Converter int

// The converters.
const (
	DatabaseSQL Converter = iota // Every driver leaves the variable to database/sql.
	EitherOne                    // database/sql either fails, or has the driver's result.
	DriverOnly
)

// LocalSettings restores the settings and closes the cursors that last until their transaction ends.
type LocalSettings interface {
	// ReadSetting returns the current value of a setting.
	ReadSetting(ctx context.Context, tx gorm.ConnPool, name string) (Setting, error)

	// RestoreSettings applies the settings in order, for the rest of the transaction.
	RestoreSettings(ctx context.Context, tx gorm.ConnPool, settings []Setting) error

	// CloseCursors closes those of the named cursors that are open, and that a commit would close.
	CloseCursors(ctx context.Context, tx gorm.ConnPool, names []string) error

	// CountChanges returns a count for each deferrable trigger on the tables that the transaction has written to.
	CountChanges(ctx context.Context, tx gorm.ConnPool) (TriggerCounts, error)

	// RunDeferredTriggers runs the triggers that are waiting for the commit, on the tables that have changed since before
	// was counted.
	RunDeferredTriggers(ctx context.Context, tx gorm.ConnPool, before TriggerCounts) error
}

// Setting is a setting of the server, or an application's own. Value is NULL if the session has never set the latter.
type Setting struct {
	Name  string
	Value sql.NullString

	// SelectsTenant reports that the setting can decide which rows a statement sees, as a timeout cannot.
	SelectsTenant bool
}

// TriggerCounts has, for the name of a trigger, the number of rows that have changed in its table.
type TriggerCounts map[string]int64

// SettingsWatcher follows the application's role and search path, which affect the library's own statements.
type SettingsWatcher interface {
	// WatchSettings is called before the application sends SQL text, inside or outside a handler. It does no I/O.
	WatchSettings(query string, args []any)

	// BeginStatement is called before GORM sends a statement on conn. It waits while the library uses another role there. Unless end is
	// nil, the caller must call it when the statement has been sent.
	BeginStatement(conn gorm.ConnPool) (end func())
}
