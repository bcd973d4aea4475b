package gormtest

import (
	"database/sql/driver"
	"time"

	"github.com/DATA-DOG/go-sqlmock"

	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

var portableClaimedAt = time.Date(2000, time.January, 1, 0, 0, 0, 0, time.UTC)

var portableColumns = []string{
	"payload_digest", "response_status", "response_header", "has_body", "response_raw",
	"claimed_at", "completed_at", "expires_at",
}

// portableScript is the part of a script that MySQL and SQLite share.
type portableScript struct {
	call

	database  *sqlbase.Database
	steps     portableSteps
	completed bool // the completion is queued
}

// portableSteps are the dialect's steps that the shared part needs.
type portableSteps interface {
	// lose expects a claim of a key that exists.
	lose(digest sqlmock.Argument)

	// checkAlive expects the plugin to check that the transaction is still open, which it is.
	checkAlive()
}

// firstCall reports, once per table, that the plugin has yet to check the schema.
func (s *portableScript) firstCall() bool {
	_, checked := pluginOn(s.on.mock).checked.LoadOrStore(s.on.table, true)
	return !checked
}

func (s *portableScript) checkSchema() {
	s.checkColumns()
	s.checkProblems()
}

func (s *portableScript) checkColumns() {
	s.on.query(s.database.LookupStatement()).WithArgs("", "").WillReturnRows(sqlmock.NewRows(portableColumns))
}

func (s *portableScript) checkProblems() {
	problems, _ := s.database.Problems(s.on.table)
	s.on.query(problems).WillReturnRows(sqlmock.NewRows([]string{"problem"}))
}

// prepare expects the reads that precede the transaction of a standalone call.
func (s *portableScript) prepare() {
	if s.firstCall() {
		s.checkSchema()
	}
	if s.remembered() {
		s.lookUp(s.database.OnlyCommitted(s.database.QuotedTable()))
	}
}

// join expects the start of a joined call. The plugin sees the errors of a handler's statements but not those of other
// callers, so it always checks their transactions.
func (s *portableScript) join() {
	if s.on.handlers > 0 {
		s.afterHandlerStatement()
		return
	}
	s.steps.checkAlive()
}

// afterHandlerStatement expects the check that follows if the test makes the handler's last statement fail.
func (s *portableScript) afterHandlerStatement() {
	if s.on.lastFails() {
		s.steps.checkAlive()
	}
}

// lookUp expects a lookup with a suffix, such as a locking clause. It returns no row by default.
func (s *portableScript) lookUp(suffix string) *sqlmock.ExpectedQuery {
	return s.on.query(s.database.LookupStatement()+suffix).
		WithArgs(s.source, s.eventID).
		WillReturnRows(sqlmock.NewRows(portableColumns))
}

func (s *portableScript) findKey(key storedKey) { s.find(key, portableClaimedAt) }

// findHolder returns an incomplete row, which is in flight on both databases.
func (s *portableScript) findHolder() { s.find(storedKey{}, nil) }

// find returns the row only after a lost claim, because no other statement reveals the call's digest.
func (s *portableScript) find(key storedKey, completedAt driver.Value) {
	digest := &digestOfCall{}
	s.steps.lose(digest)
	lookup := s.lookUp(s.database.Newest("NOWAIT"))
	digest.arrives = func(claimed []byte) {
		lookup.WillReturnRows(sqlmock.NewRows(portableColumns).AddRow(
			key.digestOr(claimed), key.status, nullable(key.header), key.body != nil, nullable(key.body),
			portableClaimedAt, completedAt, nil,
		))
	}
}

func (s *portableScript) failHandler() {
	s.afterHandlerStatement()
	s.rollBack()
}

func (s *portableScript) storeResponse(status int, header []byte, body expectedBody) {
	s.update(status, nullable(header), body)
}

// complete expects the completion of a handler that did not respond.
func (s *portableScript) complete() {
	if !s.completed {
		s.update(nil, nil, nil)
	}
}

func (s *portableScript) update(status, header, body driver.Value) {
	s.afterHandlerStatement()
	where, _ := sqlbase.Where(s.source, []string{s.eventID})
	s.on.exec(s.database.CompleteStatement(where)).
		WithArgs(status, header, body, s.source, s.eventID).
		WillReturnResult(sqlmock.NewResult(0, 1))
	s.completed = true
}
