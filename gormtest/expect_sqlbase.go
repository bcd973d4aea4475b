package gormtest

import (
	"database/sql/driver"
	"time"

	"github.com/DATA-DOG/go-sqlmock"

	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

var sqlbaseClaimedAt = time.Date(2000, time.January, 1, 0, 0, 0, 0, time.UTC)

var sqlbaseColumns = []string{
	"payload_digest", "response_status", "response_header", "has_body", "response_raw",
	"claimed_at", "completed_at", "expires_at",
}

// sqlbaseScript is the part of a script that MySQL and SQLite share.
type sqlbaseScript struct {
	call

	steps sqlbaseSteps

	// table is the quoted name of the idempotency_keys table.
	table string

	// sessionQuery begins the schema check unless it is "", and problemsQuery ends it.
	sessionQuery  string
	problemsQuery string

	// committedSuffix ends a lookup that precedes the transaction, and latestSuffix one that follows a lost claim.
	committedSuffix string
	latestSuffix    string

	// claimed has the event IDs that the completion must find.
	claimed []string

	// completed reports that the UPDATE that completes the key is queued.
	completed bool
}

// sqlbaseSteps are the dialect's steps that the shared part needs.
type sqlbaseSteps interface {
	// loseClaim expects a claim of a key that exists.
	loseClaim(digest sqlmock.Argument)

	// checkTxOpen expects the plugin to check that the transaction is still open, which it is.
	checkTxOpen()
}

// startSchemaCheck reports whether this call checks the schema, and records that later calls on the table do not.
func (s *sqlbaseScript) startSchemaCheck() bool {
	_, checked := pluginOn(s.handle.mock).checked.LoadOrStore(s.handle.table, true)
	return !checked
}

func (s *sqlbaseScript) checkSchema() {
	if s.sessionQuery != "" {
		s.handle.query(s.sessionQuery).WillReturnRows(sqlmock.NewRows([]string{"problem"}))
	}
	s.handle.query(sqlbase.LookupStatement(s.table), "", "").WillReturnRows(sqlmock.NewRows(sqlbaseColumns))
	s.handle.query(s.problemsQuery).WillReturnRows(sqlmock.NewRows([]string{"problem"}))
}

// prepare expects the reads that precede the transaction of a standalone call.
func (s *sqlbaseScript) prepare() {
	if s.startSchemaCheck() {
		s.checkSchema()
	}
	if s.recentlyStored() {
		s.lookUp(s.committedSuffix)
	}
}

// join expects the start of a joined call. The plugin sees the errors of a handler's statements but not those of other
// callers, so it always checks their transactions.
func (s *sqlbaseScript) join() {
	if s.handle.handlers > 0 {
		s.afterHandlerStatement()
		return
	}
	s.steps.checkTxOpen()
}

// beforeMessage expects the start of Inbox.Add, which is like any other statement of its caller.
func (s *sqlbaseScript) beforeMessage() {
	if s.handle.handlers > 0 {
		s.afterHandlerStatement()
	}
}

// afterHandlerStatement expects the check that follows if the test makes the handler's last statement fail.
func (s *sqlbaseScript) afterHandlerStatement() {
	if s.handle.lastFails() {
		s.steps.checkTxOpen()
	}
}

// lookUp expects a lookup with a suffix, such as a locking clause. It returns no row by default.
func (s *sqlbaseScript) lookUp(suffix string) *sqlmock.ExpectedQuery {
	return s.handle.query(sqlbase.LookupStatement(s.table)+suffix, s.source, s.eventID).WillReturnRows(sqlmock.NewRows(sqlbaseColumns))
}

func (s *sqlbaseScript) findKey(key storedKey) { s.find(key, sqlbaseClaimedAt) }

// findHolder returns an incomplete row, which is in flight on both databases.
func (s *sqlbaseScript) findHolder() { s.find(storedKey{}, nil) }

// find returns the row only after a lost claim, because no other statement reveals the call's digest.
func (s *sqlbaseScript) find(key storedKey, completedAt driver.Value) {
	digest := &digestCapture{}
	s.steps.loseClaim(digest)
	lookup := s.lookUp(s.latestSuffix)
	digest.onMatch = func(claimed []byte) { lookup.WillReturnRows(sqlbaseRow(key, claimed, completedAt)) }
}

// sqlbaseRow returns the result of a lookup. digest applies unless key has its own.
func sqlbaseRow(key storedKey, digest []byte, completedAt driver.Value) *sqlmock.Rows {
	return sqlmock.NewRows(sqlbaseColumns).AddRow(
		key.digestOr(digest), key.status, nullable(key.header), key.body != nil, nullable(key.body),
		sqlbaseClaimedAt, completedAt, nil,
	)
}

func (s *sqlbaseScript) lookUpBefore() *sqlmock.ExpectedQuery {
	if s.startSchemaCheck() {
		s.checkSchema()
	}
	return s.lookUp(s.committedSuffix)
}

func (*sqlbaseScript) findBefore(lookup *sqlmock.ExpectedQuery, key storedKey) {
	lookup.WillReturnRows(sqlbaseRow(key, uncheckedDigest, sqlbaseClaimedAt))
}

// lookUpEarlierID is lookUp for any ID.
func (s *sqlbaseScript) lookUpEarlierID(suffix string) {
	s.handle.query(sqlbase.LookupStatement(s.table)+suffix, s.source, anyEarlierID{}).WillReturnRows(sqlmock.NewRows(sqlbaseColumns))
}

func (s *sqlbaseScript) failHandler() {
	s.afterHandlerStatement()
	s.rollBack()
}

func (s *sqlbaseScript) storeResponse(status int, header, body sqlmock.Argument) {
	s.update(status, header, body)
}

// complete expects the completion of a handler that did not respond.
func (s *sqlbaseScript) complete() {
	if !s.completed {
		s.update(nil, nil, nil)
	}
}

func (s *sqlbaseScript) update(status, header, body driver.Value) {
	s.afterHandlerStatement()
	args := append([]driver.Value{status, header, body}, s.keyArgs(s.claimed)...)
	s.handle.exec(sqlbase.CompleteStatement(s.table, len(s.claimed)), args...).
		WillReturnResult(sqlmock.NewResult(0, int64(len(s.claimed))))
	s.completed = true
}

// lookUpBatch expects a lookup of several keys with a suffix, and the rows that it finds.
func (s *sqlbaseScript) lookUpBatch(eventIDs []string, suffix string, found []takenKey) {
	rows := sqlmock.NewRows(batchColumns)
	for _, key := range found {
		rows.AddRow(key.eventID, key.digest, sqlbaseClaimedAt, key.complete)
	}
	query := sqlbase.LookupBatchStatement(s.table, len(eventIDs)) + suffix
	s.handle.query(query, s.keyArgs(eventIDs)...).WillReturnRows(rows)
}

// keyArgs returns the arguments of sqlbase.WhereKeys.
func (s *sqlbaseScript) keyArgs(eventIDs []string) []driver.Value {
	args := []driver.Value{s.source}
	for _, id := range eventIDs {
		args = append(args, id)
	}
	return args
}
