package sharedtx

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"slices"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// The errors that the fake server returns.
var (
	errRejected = errors.New("duplicate key")
	errAborted  = errors.New("current transaction is aborted")
)

// The suffixes that make a statement fail on a fakeConn.
const (
	rejectedSuffix = " rejected"  // The server rejects the statement, and aborts the transaction.
	timedOutSuffix = " timed out" // The server runs the statement, but the client does not receive the response.
)

// fakePostgres is the dialect of fakeConn and stubConn.
type fakePostgres struct{ store.Dialect }

var fakeTraits = store.Traits{ErrorAbortsTx: true, LimitsSavepoints: true, AcceptsStatementLists: true}

func (fakePostgres) IsTransient(error) bool   { return false }
func (fakePostgres) IsInterrupted(error) bool { return false }
func (fakePostgres) IsFromServer(err error) bool {
	return errors.Is(err, errRejected) || errors.Is(err, errAborted)
}
func (fakePostgres) IsTxAborted(err error) bool    { return errors.Is(err, errAborted) }
func (fakePostgres) QuoteIdent(name string) string { return name }
func (fakePostgres) Syntax() sqltext.Syntax        { return sqltext.Standard }
func (fakePostgres) IsolationQuery() string        { return "SHOW transaction_isolation" }
func (fakePostgres) TxControl(query string) (keyword string, found bool) {
	return sqltext.EndsTransaction(query)
}

// fakeConn is an in-memory transaction. As on PostgreSQL, an error aborts it until it is rolled back to a savepoint.
type fakeConn struct {
	gorm.ConnPool

	rows       []int
	savepoints []fakeSavepoint
	aborted    bool
}

type fakeSavepoint struct {
	name string
	// rowCount is the number of rows when the savepoint was created.
	rowCount int
}

func (c *fakeConn) ExecContext(_ context.Context, query string, args ...any) (sql.Result, error) {
	for statement := range strings.SplitSeq(query, "; ") {
		if err := c.execute(statement, args); err != nil {
			return nil, err
		}
	}
	return driver.RowsAffected(1), nil
}

func (c *fakeConn) execute(statement string, args []any) error {
	lastWord := statement[strings.LastIndexByte(statement, ' ')+1:]
	index := c.findSavepoint(lastWord)
	isRollback := strings.HasPrefix(statement, "ROLLBACK TO SAVEPOINT ")
	switch {
	case c.aborted && !isRollback:
		return errAborted
	case strings.HasPrefix(statement, "SAVEPOINT "):
		c.savepoints = append(c.savepoints, fakeSavepoint{name: lastWord, rowCount: len(c.rows)})
	case strings.HasPrefix(statement, "INSERT"):
		c.rows = append(c.rows, args[0].(int))
	case strings.HasPrefix(statement, "SELECT"):
	case index < 0:
		c.aborted = true
		return errRejected
	case isRollback:
		c.rows = c.rows[:c.savepoints[index].rowCount]
		c.savepoints = c.savepoints[:index+1]
		c.aborted = false
	default: // RELEASE
		c.savepoints = c.savepoints[:index]
	}

	switch {
	case strings.HasSuffix(statement, rejectedSuffix):
		c.aborted = true
		return errRejected
	case strings.HasSuffix(statement, timedOutSuffix):
		return context.DeadlineExceeded
	}
	return nil
}

// findSavepoint returns the index of the newest savepoint with that name, or -1.
func (c *fakeConn) findSavepoint(name string) int {
	for index, point := range slices.Backward(c.savepoints) {
		if point.name == name {
			return index
		}
	}
	return -1
}

// stubConn passes each statement to a function.
type stubConn struct {
	gorm.ConnPool

	exec func(query string) error
}

func (c stubConn) ExecContext(_ context.Context, query string, _ ...any) (sql.Result, error) {
	return driver.RowsAffected(1), c.exec(query)
}
