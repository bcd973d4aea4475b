package gormtest

import (
	"database/sql/driver"
	"errors"

	"github.com/DATA-DOG/go-sqlmock"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlite"
)

// The errors that SQLite would return.
var (
	errSQLiteDuplicate     = errors.New("UNIQUE constraint failed")
	errSQLiteInTransaction = errors.New("cannot start a transaction within a transaction")
	errSQLiteNoTransaction = errors.New("cannot rollback - no transaction is active")
)

const (
	sqliteTxProbe       = sqlite.TxProbeStatement
	sqliteOnlyCommitted = " AND NOT (SELECT read_uncommitted FROM pragma_read_uncommitted)"
)

// sqliteScript is the script of a call on SQLite.
type sqliteScript struct {
	sqlbaseScript

	// wrote reports that a call that did not win its claim may have written since its savepoint.
	wrote bool
}

func newSQLiteScript(c call) *sqliteScript {
	s := &sqliteScript{}
	s.sqlbaseScript = sqlbaseScript{
		call:          c,
		steps:         s,
		table:         c.handle.table.Quoted(),
		problemsQuery: sqlite.ProblemsQuery,
		claimed:       []string{c.eventID},
	}
	return s
}

func (s *sqliteScript) begin() {
	if !s.isJoined() {
		s.prepare()
		s.lookUp("")
		s.handle.mock.ExpectBegin()
		return
	}
	s.join()
	s.setSavepoint()
	if s.startSchemaCheck() {
		s.handle.exec(sqlite.WriteLockStatement(s.table))
		s.wrote = true
		s.checkSchema()
	}
}

func (s *sqliteScript) winClaim() {
	s.insert(s.claimed, sqlmock.AnyArg()).WillReturnResult(sqlmock.NewResult(0, int64(len(s.claimed))))
}

func (s *sqliteScript) loseClaim(digest sqlmock.Argument) {
	s.rejectInsert(s.claimed, digest, errSQLiteDuplicate)
}

func (s *sqliteScript) failClaim(err error) { s.rejectInsert(s.claimed, sqlmock.AnyArg(), err) }

// findBefore also expects the lookup that confirms that the row is committed.
func (s *sqliteScript) findBefore(lookup *sqlmock.ExpectedQuery, key storedKey) {
	s.sqlbaseScript.findBefore(lookup, key)
	s.sqlbaseScript.findBefore(s.lookUp(sqliteOnlyCommitted), key)
}

func (s *sqliteScript) missEarlierID() { s.lookUpEarlierID("") }

func (s *sqliteScript) rejectInsert(eventIDs []string, digest sqlmock.Argument, err error) {
	s.insert(eventIDs, digest).WillReturnError(err)
	if !(sqlite.Dialect{}).IsFromServer(err) {
		s.wrote = true
	}
	if s.isJoined() {
		s.checkTxOpen()
	}
}

func (s *sqliteScript) insert(eventIDs []string, digest sqlmock.Argument) *sqlmock.ExpectedExec {
	var args []driver.Value
	for _, id := range eventIDs {
		args = append(args, s.source, id, digestArgument{digest}, sqlmock.AnyArg(), sqlmock.AnyArg())
	}
	return s.handle.exec(sqlite.InsertStatement(s.table, len(eventIDs)), args...)
}

func (s *sqliteScript) checkTxOpen() {
	s.handle.exec(sqlite.TxProbeStatement).WillReturnError(errSQLiteInTransaction)
}

func (s *sqliteScript) rollBack() {
	emptySavepoint := s.isJoined() && !s.wrote
	if emptySavepoint {
		s.handle.exec(sharedtx.ReleaseSavepoint(s.handle.depth))
		return
	}
	s.call.rollBack()
}

// failCommit also expects the plugin to roll back a transaction that may have stayed open. It has not, so the error
// alone determines whether the outcome is known.
func (s *sqliteScript) failCommit(err error) {
	s.call.failCommit(err)
	closesConnection := errors.Is(err, driver.ErrBadConn)
	if !closesConnection {
		s.handle.exec(sqlite.RollbackStatement).WillReturnError(errSQLiteNoTransaction)
	}
}

func (s *sqliteScript) claimBatch(keys batchKeys) {
	s.beginBatch(keys)
	if s.isJoined() && len(keys.taken) > 0 {
		s.rejectInsert(keys.all, sqlmock.AnyArg(), errSQLiteDuplicate)
		s.lookUpBatch(keys.all, "", keys.taken)
	}
	s.claimed = keys.fresh
	if len(keys.fresh) > 0 {
		s.winClaim()
	} else if s.isJoined() {
		s.rollBack()
	}
}

func (s *sqliteScript) failBatch(keys batchKeys, err error) {
	s.beginBatch(keys)
	s.rejectInsert(keys.all, sqlmock.AnyArg(), err)
	s.rollBack()
}

// beginBatch expects everything before the first INSERT. A standalone batch of duplicates begins no transaction.
func (s *sqliteScript) beginBatch(keys batchKeys) {
	if s.isJoined() {
		s.begin()
		return
	}
	s.prepare()
	s.lookUpBatch(keys.all, sqliteOnlyCommitted, keys.taken)
	if len(keys.fresh) > 0 {
		s.handle.mock.ExpectBegin()
	}
}

func (s *sqliteScript) addMessage(message expectedMessage) {
	statement := sqlite.AddMessageStatement(s.handle.table.Inbox().Quoted(), message.row)
	args := sqlbase.AddMessageArgs(message.row)
	if s.isJoined() {
		s.beforeMessage()
		s.handle.insertMessage(statement, args, message)
		return
	}
	s.handle.mock.ExpectBegin()
	s.handle.insertMessage(statement, args, message)
	if message.err != nil {
		s.rollBack()
	} else {
		s.commit()
	}
}
