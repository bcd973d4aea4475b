//go:build exhaustive

package adoption

import (
	"context"
	"database/sql"
	"errors"
	"regexp"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

type Wallet struct {
	ID      uint
	Name    string
	Balance int64
	Closed  bool
}

// Entry is a line of a wallet's ledger. Balance is the running total.
type Entry struct {
	ID       uint
	WalletID uint
	Wallet   *Wallet // creates the foreign key
	Balance  int64
	Exported bool
}

type Payment struct {
	ID       string `gorm:"size:20"`
	WalletID uint
	Wallet   *Wallet // creates the foreign key
	Status   string
	Amount   int64
}

type Customer struct {
	ID        uint
	Email     string `gorm:"size:191;uniqueIndex:every_email"`
	Welcomed  bool
	DeletedAt gorm.DeletedAt
}

// Guest is a customer without a unique index.
type Guest struct {
	ID    uint
	Email string
}

// Invoice has a hook, which records each change in the ledger.
type Invoice struct {
	ID     uint
	Number int64
	Status string
}

func (*Invoice) AfterUpdate(tx *gorm.DB) error { return tx.Create(&Entry{WalletID: 1}).Error }

// InvoiceLock has one row.
type InvoiceLock struct{ ID uint }

// Email is one that has been sent.
type Email struct{ ID uint }

// Charge is one that a bank has made. The bank ignores a second request with the same key.
type Charge struct {
	Key string `gorm:"primaryKey;size:191"`
}

// models lists each parent before its children.
var models = []any{&Wallet{}, &Entry{}, &Payment{}, &Customer{}, &Guest{}, &Invoice{}, &InvoiceLock{}, &Email{}, &Charge{}}

// database is the database of one test.
type database struct {
	t   *testing.T
	dsn string

	// observer is a pool without the plugin. Its statements never join a handler.
	observer *gorm.DB
}

func newDatabase(t *testing.T) *database {
	t.Helper()
	d := &database{t: t, dsn: testdb.Of(t).InboxDSN(t)}
	d.observer = openPool(t, d.dsn)
	requireNoError(t, d.observer.Migrator().CreateTable(models...))
	for _, child := range []any{&Entry{}, &Payment{}} {
		if !d.observer.Migrator().HasConstraint(child, "Wallet") {
			t.Fatalf("%T has no foreign key", child)
		}
	}
	return d
}

func openPool(t *testing.T, dsn string) *gorm.DB {
	t.Helper()
	db, err := gorm.Open(testdb.Of(t).Dialector(dsn), &gorm.Config{Logger: logger.Discard})
	requireNoError(t, err)
	pool, err := db.DB()
	requireNoError(t, err)
	t.Cleanup(func() { _ = pool.Close() })
	return db
}

// reset leaves only the empty wallets 1 and 2, and the rows that the statements add.
func (d *database) reset(statements ...string) {
	d.t.Helper()
	requireNoError(d.t, d.observer.Transaction(func(tx *gorm.DB) error {
		var errs []error
		for _, model := range slices.Backward(models) {
			errs = append(errs, tx.Unscoped().Where("1 = 1").Delete(model).Error)
		}
		errs = append(errs, tx.Create([]Wallet{{ID: 1}, {ID: 2}}).Error)
		for _, statement := range statements {
			errs = append(errs, tx.Exec(statement).Error)
		}
		return errors.Join(errs...)
	}))
}

func (d *database) number(query string) (number int64) {
	d.t.Helper()
	requireNoError(d.t, d.observer.Raw(query).Scan(&number).Error)
	return number
}

// innodbWait matches a transaction in InnoDB's status that waits for a lock. Its group is the session's ID.
var innodbWait = regexp.MustCompile(`(?m)^---TRANSACTION .*\n(?:mysql tables in use .*\n)?LOCK WAIT .*\n\w+ thread id (\d+),`)

// hasLockWait reports whether one of the database's sessions waits for a lock.
func (d *database) hasLockWait() bool {
	d.t.Helper()
	if testdb.Of(d.t).Has(testdb.PostgreSQL) {
		return d.number("SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND pg_blocking_pids(pid) <> '{}'") > 0
	}
	isMariaDB := d.number("SELECT VERSION() LIKE '%MariaDB%'") == 1
	if !isMariaDB { // MySQL omits a transaction that has asked only for shared locks from InnoDB's status.
		return d.number("SELECT count(*) FROM performance_schema.data_locks WHERE object_schema = DATABASE() AND lock_status = 'WAITING'") > 0
	}
	// information_schema.innodb_trx is not refreshed while any session keeps reading it.
	var engine, name, status string
	requireNoError(d.t, d.observer.Raw("SHOW ENGINE INNODB STATUS").Row().Scan(&engine, &name, &status))
	for _, wait := range innodbWait.FindAllStringSubmatch(status, -1) {
		if d.number("SELECT count(*) FROM information_schema.processlist WHERE db = DATABASE() AND id = "+wait[1]) > 0 {
			return true
		}
	}
	return false
}

// Mailer sends an email, which no rollback can recall.
type Mailer interface {
	Send(ctx context.Context, orderID string) error
}

func (d *database) Send(context.Context, string) error { return d.observer.Create(&Email{}).Error }

func (d *database) charge(key string) error {
	return d.observer.Clauses(clause.OnConflict{DoNothing: true}).Create(&Charge{Key: key}).Error
}

// application is what the requests of one process share.
type application struct {
	gormDB *gorm.DB
	mailer Mailer
	charge func(key string) error
	outbox *inbox.Inbox
	cache  *Cache

	mutexes [2]mutex

	// jobs is the queue of the only worker. A request holds workerBusy while the worker runs its job.
	jobs       chan func()
	workerBusy mutex
}

func newApplication(t *testing.T, d *database, isolation sql.IsolationLevel) *application {
	t.Helper()
	app := &application{gormDB: openPool(t, d.dsn), mailer: d, charge: d.charge, jobs: make(chan func())}
	requireNoError(t, app.gormDB.Use(idempotency.New(testdb.Configure(t, idempotency.Config{Isolation: isolation}))))

	var err error
	app.outbox, err = inbox.New(app.gormDB, inbox.Config{})
	requireNoError(t, err)
	app.outbox.HandleExternal("receipt", func(ctx context.Context, key string, _ inbox.Message) (func(*gorm.DB) error, error) {
		return nil, app.mailer.Send(ctx, key)
	})

	go func() {
		for job := range app.jobs {
			job()
		}
	}()
	t.Cleanup(func() { close(app.jobs) })
	return app
}

// mutex knows which request holds it, so that a test can see a wait without measuring time.
type mutex struct {
	sync.Mutex

	holder atomic.Pointer[request]
}

func (m *mutex) Unlock() {
	m.holder.Store(nil)
	m.Mutex.Unlock()
}

// willLock records that the request is about to lock m, and hasLocked that it has done so.
func (r *request) willLock(m *mutex) { r.wanted.Store(m) }

func (r *request) hasLocked(m *mutex) {
	m.holder.Store(r)
	r.wanted.Store(nil)
}

// waitsInProcess reports whether the request waits for a mutex or a worker that the other one has.
func (r *request) waitsInProcess() bool {
	wanted := r.wanted.Load()
	if wanted == nil {
		return false
	}
	holder := wanted.holder.Load()
	return holder != nil && holder != r
}

// withMutex runs code between a plain Lock and Unlock.
func (r *request) withMutex(m *mutex, code func() error) error {
	defer r.step()
	r.willLock(m)
	m.Lock()
	defer m.Unlock()
	r.hasLocked(m)
	return code()
}

// onWorker submits a job to the shared worker, and waits for its result.
func (r *request) onWorker(job func() error) error {
	return r.withMutex(&r.workerBusy, func() error {
		result := make(chan error)
		r.jobs <- func() { result <- job() }
		return <-result
	})
}
