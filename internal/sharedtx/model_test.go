package sharedtx

import (
	"database/sql"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
)

// user is a participant in the transaction: the root, a nested handler, or a transaction of the application. It tracks
// the state that it would have on a connection of its own.
type user struct {
	name   string
	parent *user
	// via is the handle of the parent through which the user began.
	via handle
	// tx is the user's own handle.
	tx *sql.Tx
	// pool is where other handles lead. It is nil for an application's transaction, which they bypass.
	pool         *sql.DB
	openChildren int

	rows []row
	// savepoints holds the number of rows at each savepoint.
	savepoints []int
	// aborted reports that an error has aborted the user's transaction.
	aborted bool
}

// handle is the way by which a user sends a statement or begins a child.
type handle string

const (
	ownHandle   handle = "own handle"
	otherHandle handle = "other handle" // The savepoints on the user's own handle must not roll back this work.
)

// row is a row that must exist at the end if its user and all of that user's ancestors commit.
type row struct {
	number int
	via    handle
}

// model runs a random sequence of operations on a Transaction, and tracks what its users expect.
type model struct {
	conn fakeConn
	tx   Transaction
	root *user
	// open lists the users that have not ended, starting with the root.
	open   []*user
	random *rand.Rand
	// interleaved lets any open user act, through any handle. Otherwise only the newest acts, through its own.
	interleaved bool
	lastRow     int
	// script lists the operations so far, for the failure message.
	script []string
	// mayLoseWrites reports that a rollback may have removed another user's writes.
	mayLoseWrites bool
}

// newModel returns a model that is interleaved for odd seeds. Some of those start close to maxSavepoints.
func newModel(seed uint64) *model {
	m := &model{random: rand.New(rand.NewPCG(seed, 0)), interleaved: seed%2 == 1}
	m.mayLoseWrites = m.interleaved
	m.tx.Conn = &m.conn
	m.tx.Dialect = fakePostgres{}
	m.tx.Traits = fakeTraits
	m.root = &user{name: "root", pool: m.tx.Root().DB()}
	m.root.tx, _ = m.tx.Root().Tx()
	m.open = []*user{m.root}
	if m.interleaved && seed%5 == 0 {
		m.tx.savepoints.writeCount = maxSavepoints - m.random.IntN(4)
	}
	return m
}

func (m *model) record(u *user, operation string, err error) {
	m.script = append(m.script, fmt.Sprintf("%s: %s: %v", u.name, operation, err))
}

func (m *model) newUser(parent *user, via handle) *user {
	return &user{name: fmt.Sprint("user ", len(m.script)), parent: parent, via: via}
}

func (m *model) addUser(u *user) {
	u.parent.openChildren++
	m.open = append(m.open, u)
}

func (m *model) removeUser(u *user) {
	u.parent.openChildren--
	m.open = slices.DeleteFunc(m.open, func(other *user) bool { return other == u })
}

func (m *model) beginHandler(parent *user, via handle) {
	u := m.newUser(parent, via)
	sub, tx, err := SubtxOf(parent.tx).Begin(nil, via == otherHandle)
	m.record(u, fmt.Sprintf("begin a handler in %s via %s", parent.name, via), err)
	if err != nil {
		return
	}
	u.tx = tx
	u.pool = sub.DB()
	m.addUser(u)
	m.exec(u, "INSERT", ownHandle) // This claims the handler's key.
}

func (m *model) beginApplicationTx(parent *user) {
	u := m.newUser(parent, otherHandle)
	tx, err := parent.pool.Begin()
	m.record(u, "begin a transaction in "+parent.name, err)
	if err != nil {
		return
	}
	u.tx = tx
	m.addUser(u)
}

func (m *model) exec(u *user, query string, via handle) {
	m.lastRow++
	var err error
	if via == otherHandle {
		_, err = u.pool.Exec(query, m.lastRow)
	} else {
		_, err = u.tx.Exec(query, m.lastRow)
	}
	m.record(u, fmt.Sprintf("%s %d via %s", query, m.lastRow, via), err)

	// A transaction continues after a timeout, and keeps whatever the statement did.
	keptDespiteError := strings.HasSuffix(query, timedOutSuffix) && via == ownHandle && !u.aborted
	if strings.HasPrefix(query, "INSERT") && (err == nil || keptDespiteError) {
		u.rows = append(u.rows, row{number: m.lastRow, via: via})
	}
	if via == ownHandle && strings.HasSuffix(query, rejectedSuffix) {
		u.aborted = true
	}
}

func (m *model) savepoint(u *user) {
	query := fmt.Sprint("SAVEPOINT p", len(u.savepoints))
	_, err := u.tx.Exec(query)
	m.record(u, query, err)
	if err == nil {
		u.savepoints = append(u.savepoints, len(u.rows))
	}
}

func (m *model) rollbackToSavepoint(u *user) {
	index := m.random.IntN(len(u.savepoints))
	rowCount := u.savepoints[index]
	if slices.ContainsFunc(u.rows[rowCount:], func(r row) bool { return r.via == otherHandle }) {
		m.mayLoseWrites = true
	}
	query := fmt.Sprint("ROLLBACK TO SAVEPOINT p", index)
	_, err := u.tx.Exec(query)
	m.record(u, query, err)
	if err != nil {
		return
	}
	survivors := slices.DeleteFunc(u.rows[rowCount:], func(r row) bool { return r.via == ownHandle })
	u.rows = u.rows[:rowCount+len(survivors)]
	u.savepoints = u.savepoints[:index+1]
	u.aborted = false
}

func (m *model) commit(u *user) {
	err := u.tx.Commit()
	m.record(u, "commit", err)
	m.removeUser(u)
	if err != nil {
		return
	}
	for _, r := range u.rows {
		u.parent.rows = append(u.parent.rows, row{number: r.number, via: u.via})
	}
}

func (m *model) rollback(u *user) {
	m.record(u, "rollback", u.tx.Rollback())
	m.removeUser(u)
}

func (m *model) randomHandle(u *user) handle {
	if m.interleaved && u.pool != nil && m.random.IntN(2) == 0 {
		return otherHandle
	}
	return ownHandle
}

var queries = []string{
	"INSERT", "INSERT", "INSERT", "INSERT" + rejectedSuffix, "INSERT" + timedOutSuffix, "SELECT", "SELECT" + rejectedSuffix,
}

// step performs a random operation that would be valid on a dedicated connection.
func (m *model) step() {
	u := m.open[len(m.open)-1]
	if m.interleaved {
		u = m.open[m.random.IntN(len(m.open))]
	}
	query := queries[m.random.IntN(len(queries))]
	mayBegin := len(m.open) < 5 && !u.aborted
	action := m.random.IntN(12)
	switch {
	case action < 6:
		abortsEverything := u == m.root && len(u.savepoints) == 0 && strings.HasSuffix(query, rejectedSuffix)
		if !abortsEverything {
			m.exec(u, query, m.randomHandle(u))
		}
	case action < 8 && mayBegin:
		isHandler := u.pool == nil || m.random.IntN(2) == 0
		via := m.randomHandle(u)
		if isHandler {
			m.beginHandler(u, via)
		} else {
			m.beginApplicationTx(u)
		}
	case u.openChildren > 0: // The children must end first.
	case action == 8:
		m.savepoint(u)
	case action == 9 && len(u.savepoints) > 0:
		m.rollbackToSavepoint(u)
	case action == 10 && u != m.root:
		m.commit(u)
	case action == 11 && u != m.root:
		m.rollback(u)
	}
}

// finish rolls back the open users except the root, and reports whether the transaction may be committed.
func (m *model) finish() bool {
	for _, u := range slices.Backward(m.open) {
		if u != m.root {
			m.rollback(u)
		}
	}
	err := m.tx.Root().End()
	m.record(m.root, "end", err)
	m.tx.Root().Close()
	return err == nil && !m.conn.aborted
}

// expectedRows returns the numbers of the rows that the users expect to be committed, in order.
func (m *model) expectedRows() []int {
	var numbers []int
	for _, r := range m.root.rows {
		numbers = append(numbers, r.number)
	}
	slices.Sort(numbers)
	return numbers
}

// Either the transaction contains exactly the rows that its users would have with dedicated connections, or it cannot
// be committed. The latter is allowed only if their work was interleaved, or an error has aborted the root.
func TestTransactionMatchesModel(t *testing.T) {
	t.Parallel()
	compareWithModel(t, sequences/10)
}

// compareWithModel runs a number of random sequences of operations.
func compareWithModel(t *testing.T, count int) {
	committed := 0
	for seed := range uint64(count) {
		m := newModel(seed)
		for range 4 + m.random.IntN(20) {
			m.step()
		}
		if !m.finish() {
			if !m.mayLoseWrites && !m.root.aborted {
				t.Fatalf("seed %d: got a transaction that cannot be committed, want a commit\n%s", seed, strings.Join(m.script, "\n"))
			}
			continue
		}
		committed++
		if want := m.expectedRows(); !slices.Equal(m.conn.rows, want) {
			t.Fatalf("seed %d: got rows %v, want %v\n%s", seed, m.conn.rows, want, strings.Join(m.script, "\n"))
		}
	}
	if want := count * 6 / 10; committed < want {
		t.Errorf("got %d commits in %d transactions, want at least %d", committed, count, want)
	}
}
