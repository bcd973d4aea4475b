package sharedtx

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// memory is a connection in a transaction: rows, savepoints, and errors that abort everything until somebody goes back.
type memory struct {
	gorm.ConnPool

	rows    []int
	points  []point
	aborted bool
}

type point struct {
	name string
	rows int // that were there
}

// The errors of the connection, and how a Transaction tells them apart.
var (
	errRefused = errors.New("duplicate key")
	errAborted = errors.New("current transaction is aborted")
)

type postgres struct{ store.Dialect }

func (postgres) IsFromServer(err error) bool {
	return errors.Is(err, errRefused) || errors.Is(err, errAborted)
}
func (postgres) IsTxAborted(err error) bool    { return errors.Is(err, errAborted) }
func (postgres) QuoteIdent(name string) string { return name }
func (postgres) Syntax() sqltext.Syntax        { return sqltext.Standard }
func (postgres) ErrorAbortsTx() bool           { return true }
func (postgres) IsolationQuery() string        { return "SHOW transaction_isolation" }
func (postgres) TxControl(query string) (keyword string, ok bool) {
	return sqltext.EndsTransaction(query)
}

func (m *memory) ExecContext(_ context.Context, query string, args ...any) (sql.Result, error) {
	for statement := range strings.SplitSeq(query, "; ") {
		if err := m.execute(statement, args); err != nil {
			return nil, err
		}
	}
	return driver.RowsAffected(1), nil
}

func (m *memory) execute(statement string, args []any) error {
	name := statement[strings.LastIndexByte(statement, ' ')+1:]
	at := len(m.points) - 1
	for at >= 0 && m.points[at].name != name {
		at--
	}
	back := strings.HasPrefix(statement, "ROLLBACK TO SAVEPOINT ")
	switch {
	case m.aborted && !back:
		return errAborted
	case strings.HasPrefix(statement, "SAVEPOINT "):
		m.points = append(m.points, point{name, len(m.rows)})
	case strings.HasPrefix(statement, "INSERT"):
		m.rows = append(m.rows, args[0].(int))
	case strings.HasPrefix(statement, "SELECT"):
	case at < 0:
		m.aborted = true
		return errRefused
	case back:
		m.rows, m.points, m.aborted = m.rows[:m.points[at].rows], m.points[:at+1], false
	default: // RELEASE
		m.points = m.points[:at]
	}
	switch {
	case strings.HasSuffix(statement, "refused"):
		m.aborted = true
		return errRefused
	case strings.HasSuffix(statement, "unanswered"):
		return context.DeadlineExceeded
	}
	return nil
}

// user is somebody who works in the transaction: whoever has begun it, a handler, or a transaction of the
// application's.
type user struct {
	name   string
	around *user
	apart  bool    // has another handle than around
	tx     *sql.Tx // the user's own handle
	pool   *sql.DB // what other handles lead to; nil: they lead around this transaction
	inside int     // how many have begun in this one, and not ended

	rows   []row
	points []int // how many rows there were at each savepoint
	failed bool  // an error has aborted the transaction
}

// row is one that is there if the user commits, and all around them.
type row struct {
	number int
	apart  bool // written by another handle than the user's own: a savepoint of that does not undo it
}

// model is a transaction, and what its users think of it.
type model struct {
	memory memory
	tx     Transaction
	root   *user
	open   []*user // who may do something, the root first
	random *rand.Rand
	rows   int
	script []string
	mixed  bool // somebody may have undone what others have written
}

func newModel(seed uint64) *model {
	m := &model{random: rand.New(rand.NewPCG(seed, 0))}
	m.tx.Conn, m.tx.Dialect = &m.memory, postgres{}
	m.root = &user{name: "root", pool: m.tx.Root().DB()}
	m.root.tx, _ = m.tx.Root().Tx()
	m.open = []*user{m.root}
	return m
}

func (m *model) say(u *user, what string, err error) error {
	m.script = append(m.script, fmt.Sprintf("%s: %s: %v", u.name, what, err))
	return err
}

// begin begins a handler inside, or a transaction of the application's.
func (m *model) begin(around *user, handler, apart bool) {
	u := &user{name: fmt.Sprint("user ", len(m.script)), around: around, apart: apart || !handler}
	var err error
	if handler {
		var part *Subtx
		part, u.tx, err = SubtxOf(around.tx).Begin(nil, apart)
		u.pool = part.DB()
	} else {
		u.tx, err = around.pool.Begin()
	}
	if m.say(u, fmt.Sprintf("begin in %s, handler %t, apart %t", around.name, handler, u.apart), err) == nil {
		around.inside++
		m.open = append(m.open, u)
		if handler {
			m.statement(u, "INSERT", false) // its key
		}
	}
}

// statement runs one of the user's own handle, or by another one.
func (m *model) statement(u *user, text string, other bool) {
	m.rows++
	var err error
	if other {
		_, err = u.pool.Exec(text, m.rows)
	} else {
		_, err = u.tx.Exec(text, m.rows)
	}
	_ = m.say(u, fmt.Sprintf("%s %d, by another handle %t", text, m.rows, other), err)
	unanswered := strings.HasSuffix(text, "unanswered") && !other && !u.failed // a transaction goes on with what was perhaps done
	if strings.HasPrefix(text, "INSERT") && (err == nil || unanswered) {
		u.rows = append(u.rows, row{m.rows, other})
	}
	u.failed = u.failed || !other && strings.HasSuffix(text, "refused")
}

func (m *model) savepoint(u *user) {
	if _, err := u.tx.Exec(fmt.Sprint("SAVEPOINT p", len(u.points))); m.say(u, "SAVEPOINT", err) == nil {
		u.points = append(u.points, len(u.rows))
	}
}

func (m *model) goBack(u *user) {
	to := m.random.IntN(len(u.points))
	m.mixed = m.mixed || slices.ContainsFunc(u.rows[u.points[to]:], func(r row) bool { return r.apart })
	if _, err := u.tx.Exec(fmt.Sprint("ROLLBACK TO SAVEPOINT p", to)); m.say(u, fmt.Sprint("ROLLBACK TO p", to), err) == nil {
		since := u.points[to]
		others := slices.DeleteFunc(u.rows[since:], func(r row) bool { return !r.apart })
		u.rows, u.points, u.failed = u.rows[:since+len(others)], u.points[:to+1], false
	}
}

func (m *model) end(u *user, commit bool) {
	if !commit {
		_ = m.say(u, "rollback", u.tx.Rollback())
	} else if m.say(u, "commit", u.tx.Commit()) == nil {
		for _, r := range u.rows {
			u.around.rows = append(u.around.rows, row{r.number, u.apart})
		}
	}
	u.around.inside--
	m.open = slices.DeleteFunc(m.open, func(other *user) bool { return other == u })
}

var statements = []string{"INSERT", "INSERT", "INSERT", "INSERT refused", "INSERT unanswered", "SELECT", "SELECT refused"}

// step does something that is allowed on a connection of one's own. In order, everybody uses the handle that was
// begun last.
func (m *model) step(inOrder bool) {
	u := m.open[len(m.open)-1]
	if !inOrder {
		u = m.open[m.random.IntN(len(m.open))]
	}
	text := statements[m.random.IntN(len(statements))]
	switch action := m.random.IntN(12); {
	case action < 6:
		if u != m.root || !strings.HasSuffix(text, "refused") || len(u.points) > 0 { // that would be the end of it all
			m.statement(u, text, !inOrder && u.pool != nil && m.random.IntN(2) == 0)
		}
	case action < 8 && len(m.open) < 5 && !u.failed:
		handler := u.pool == nil || m.random.IntN(2) == 0
		m.begin(u, handler, !inOrder && u.pool != nil && m.random.IntN(2) == 0)
	case u.inside > 0: // whoever works inside ends first
	case action == 8:
		m.savepoint(u)
	case action == 9 && len(u.points) > 0:
		m.goBack(u)
	case action > 9 && u != m.root:
		m.end(u, action == 10)
	}
}

// finish ends what is open, and reports whether the transaction may be committed.
func (m *model) finish() bool {
	for _, u := range slices.Backward(m.open) {
		if u != m.root {
			m.end(u, false)
		}
	}
	err := m.say(m.root, "end", m.tx.Root().End())
	m.tx.Root().Close()
	return err == nil && !m.memory.aborted
}

// Whoever works in a handler's transaction finds in the end what they would find with a connection of their own, or the
// transaction is not committed. That happens only if several are at work at the same time.
func TestTransactionIsWhatItsUsersThink(t *testing.T) {
	t.Parallel()
	kept := 0
	for seed := range uint64(sequences) {
		m := newModel(seed)
		inOrder := seed%2 == 0
		m.mixed = !inOrder
		if !inOrder && seed%5 == 0 {
			m.tx.savepoints.writeCount = maxSavepoints - m.random.IntN(4)
		}
		for range 4 + m.random.IntN(20) {
			m.step(inOrder)
		}
		commits := m.finish()
		var want []int
		for _, r := range m.root.rows {
			want = append(want, r.number)
		}
		slices.Sort(want)
		if commits && !slices.Equal(m.memory.rows, want) || !commits && !m.mixed && !m.root.failed {
			t.Fatalf("seed %d: the rows are %v, want %v, committed: %t\n%s", seed, m.memory.rows, want, commits, strings.Join(m.script, "\n"))
		}
		if commits {
			kept++
		}
	}
	if kept < sequences*6/10 {
		t.Errorf("only %d of %d transactions were committed", kept, sequences)
	}
}
