package failuresuite

import (
	"context"
	"crypto/rand"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// note is the row that every handler writes before its fault.
type note struct {
	ID   uint
	Text string
}

// customer has two rows. Another transaction has locked the second, if the database has row locks.
type customer struct {
	ID     uint
	Visits int
}

const (
	freeCustomer    = 1
	lockedCustomer  = 2
	missingCustomer = 3

	// innerSource is the source of the calls that a handler makes, and heldID one of its events that is in flight.
	innerSource = "inner"
	heldID      = "held"

	// brokenSource is a source whose messages the inbox table does not accept.
	brokenSource = "broken"
)

var breakInbox = map[string]string{
	"postgres": "ALTER TABLE idempotency_keys_inbox ADD CONSTRAINT not_broken CHECK (source <> 'broken')",
	"mysql":    "ALTER TABLE idempotency_keys_inbox ADD CONSTRAINT not_broken CHECK (source <> 'broken')",
	"sqlite": "CREATE TRIGGER not_broken BEFORE INSERT ON idempotency_keys_inbox WHEN NEW.source = 'broken' " +
		"BEGIN SELECT RAISE(ABORT, 'not_broken'); END",
}

// database is shared by the cells of one entry point.
type database struct {
	// pool is the application's, and secondPool another one on the same database.
	pool       *sql.DB
	secondPool *sql.DB

	// observer sees what has been committed.
	observer *gorm.DB
}

func newDatabase(t *testing.T) *database {
	t.Helper()
	kind := testdb.Of(t)
	dsn := kind.InboxDSN(t)
	d := &database{pool: openPool(t, dsn), secondPool: openPool(t, dsn), observer: testsql.Open(t, dsn)}
	requireNoError(t, d.observer.AutoMigrate(&note{}, &customer{}))
	requireNoError(t, d.observer.Create([]customer{{ID: freeCustomer}, {ID: lockedCustomer}}).Error)
	requireNoError(t, d.observer.Exec(breakInbox[kind.Name]).Error)
	if kind.Has(testdb.RowLocks) {
		testsql.HoldKey(t, dsn, innerSource, heldID)
		holder := d.observer.Begin()
		t.Cleanup(func() { holder.Rollback() })
		requireNoError(t, visit(holder, lockedCustomer))
	}
	return d
}

func openPool(t *testing.T, dsn string) *sql.DB {
	t.Helper()
	pool, err := testsql.Open(t, dsn).DB()
	requireNoError(t, err)
	return pool
}

func (d *database) count(table, condition string, args ...any) (rows int64) {
	if err := d.observer.Table(table).Where(condition, args...).Count(&rows).Error; err != nil {
		panic(err)
	}
	return rows
}

// cell is one delivery. It has a plugin of its own, because some warnings are logged only once.
type cell struct {
	*database

	t        *testing.T
	fault    fault
	reaction reaction

	id     string
	db     *gorm.DB
	second *gorm.DB
	log    *logBuffer

	// seen is the error of the fault, and returned the handler's result, in its latest run.
	seen     error
	returned error
}

func (d *database) newCell(t *testing.T, fault fault, reaction reaction) *cell {
	t.Helper()
	c := &cell{database: d, t: t, fault: fault, reaction: reaction, id: rand.Text(), log: new(logBuffer)}
	c.db = c.open(d.pool)
	c.second = c.open(d.secondPool)
	return c
}

// open returns a handle with GORM's default log level.
func (c *cell) open(pool *sql.DB) *gorm.DB {
	c.t.Helper()
	config := &gorm.Config{Logger: logger.New(c.log, logger.Config{LogLevel: logger.Warn})}
	db, err := gorm.Open(testdb.Of(c.t).PoolDialector(pool), config)
	requireNoError(c.t, err)
	requireNoError(c.t, db.Use(idempotency.New(testdb.Configure(c.t, idempotency.Config{HandlerTimeout: c.fault.handlerTimeout}))))
	return db
}

// handle is the handler: it writes, meets the fault, and reacts.
func (c *cell) handle(tx *gorm.DB) error {
	c.seen = tx.Create(&note{Text: c.id}).Error
	mayHaveTimedOut := c.fault.handlerTimeout > 0
	if c.seen != nil && !mayHaveTimedOut {
		c.t.Errorf("the write before the fault failed: %v", c.seen)
	}
	c.seen = c.fault.occur(c, tx)
	c.returned = c.reaction.result(c.seen)
	return c.returned
}

// store returns the handle of a store on the application's pool.
func (c *cell) store(tx *gorm.DB) *gorm.DB { return c.db.WithContext(tx.Statement.Context) }

// writeOnSecondPool is the write of a store that has opened the database itself.
func (c *cell) writeOnSecondPool(tx *gorm.DB) error {
	return c.second.WithContext(tx.Statement.Context).Create(&note{Text: Payload}).Error
}

// call makes an inner call for an event that belongs to the cell.
func (c *cell) call(tx *gorm.DB, handler func(*gorm.DB) error) error {
	_, err := idempotency.Do(tx, innerSource, c.id+"-inner", []byte(Payload), handler)
	return err
}

// add adds a message to the outbox.
func (c *cell) add(db *gorm.DB, source string) error {
	outbox, err := inbox.New(c.db, inbox.Config{})
	if err != nil {
		c.t.Error(err)
		return nil
	}
	return outbox.Add(db, inbox.Message{Source: source, ID: c.id, Body: []byte(Payload)})
}

// readUntilSessionEnds has the server end the session of tx, and returns the error of the first read that notices.
func (c *cell) readUntilSessionEnds(tx *gorm.DB) error {
	var id int64
	tx.Raw(c.sql(map[string]string{"postgres": "SELECT pg_backend_pid()", "mysql": "SELECT CONNECTION_ID()"})).Scan(&id)
	end := c.sql(map[string]string{"postgres": "SELECT pg_terminate_backend(%d)", "mysql": "KILL %d"})
	if _, err := c.secondPool.Exec(fmt.Sprintf(end, id)); err != nil {
		c.t.Error(err)
		return nil
	}
	for {
		if err := find(tx, freeCustomer); err != nil {
			return err
		}
	}
}

// sql returns the statement for the cell's database.
func (c *cell) sql(statements map[string]string) string { return statements[testdb.Of(c.t).Name] }

func visit(db *gorm.DB, id uint) error {
	return db.Model(&customer{ID: id}).Update("visits", gorm.Expr("visits + 1")).Error
}

func find(db *gorm.DB, id uint) error { return db.Take(&customer{}, id).Error }

// onSQLTx runs use on the handler's *sql.Tx.
func onSQLTx(tx *gorm.DB, use func(*sql.Tx) error) error {
	raw, err := idempotency.Tx(tx)
	if err != nil {
		return err
	}
	return use(raw)
}

// onHandlersTx runs use on a handle in the handler's transaction. Behind a middleware, tx is a pool's handle instead.
func onHandlersTx(tx *gorm.DB, use func(*gorm.DB) error) error {
	if _, inTransaction := tx.Statement.ConnPool.(gorm.TxCommitter); inTransaction {
		return use(tx)
	}
	return onSQLTx(tx, func(raw *sql.Tx) error {
		own := tx.WithContext(tx.Statement.Context) // It has its own Statement.
		own.Statement.ConnPool = raw
		return use(own)
	})
}

// hookedNote is a note with a hook.
type hookedNote struct {
	ID   uint
	Text string

	beforeCreate func(tx *gorm.DB) error
}

func (*hookedNote) TableName() string { return "notes" }

func (n *hookedNote) BeforeCreate(tx *gorm.DB) error { return n.beforeCreate(tx) }

// inHook runs step in the hook of a write on tx.
func inHook(tx *gorm.DB, step func(*gorm.DB) error) error {
	return tx.Create(&hookedNote{beforeCreate: step}).Error
}

// expired returns db with a deadline that has passed.
func expired(db *gorm.DB) *gorm.DB {
	ctx, cancel := context.WithTimeout(db.Statement.Context, 0)
	cancel()
	return db.WithContext(ctx)
}

// deadline is a context whose deadline passes when pass is called.
type deadline struct {
	context.Context

	done chan struct{}
	pass func()
}

func newDeadline(db *gorm.DB) deadline {
	done := make(chan struct{})
	return deadline{Context: db.Statement.Context, done: done, pass: sync.OnceFunc(func() { close(done) })}
}

func (d deadline) Done() <-chan struct{} { return d.done }

func (d deadline) Err() error {
	select {
	case <-d.done:
		return context.DeadlineExceeded
	default:
		return nil
	}
}

// expiringArgument lets a deadline pass when the driver reads it, which is after database/sql has accepted the statement.
type expiringArgument struct{ expire func() }

func (a expiringArgument) Value() (driver.Value, error) {
	a.expire()
	return int64(1), nil
}

// readUntilDeadline is a loop over rows whose deadline passes after it has processed the first.
func readUntilDeadline(db *gorm.DB, process func(*gorm.DB) error) error {
	ctx := newDeadline(db)
	rows, err := db.WithContext(ctx).Model(&customer{}).Rows()
	if err != nil {
		return err
	}
	defer rows.Close()
	rows.Next()
	if err := process(db); err != nil {
		return err
	}
	ctx.pass()
	for rows.Err() == nil { // database/sql notices the deadline on another goroutine.
		runtime.Gosched()
	}
	return rows.Err()
}

// logBuffer is the writer of GORM's logger.
type logBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (b *logBuffer) Printf(format string, args ...any) {
	b.mu.Lock()
	defer b.mu.Unlock()
	fmt.Fprintf(&b.text, format+"\n", args...)
}

func (b *logBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}

func requireNoError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
