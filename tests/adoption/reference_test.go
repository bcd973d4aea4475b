//go:build exhaustive

package adoption

import (
	"cmp"
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// referenceScenarios has the advice of docs/reference/transactions.md on locks and workers.
var referenceScenarios = []scenario{{
	name:     "one row lock for each handler",
	totals:   map[string]int64{payments: 2, balance: 20, ledgerTotal: 20},
	remedies: []program{{name: "unchanged stores", code: payWithoutRemedies, deliver: deliverAfterRowLock, pairings: []pairing{twoHandlers}}},
	twins: []program{
		{name: "unwrapped code also writes", code: payWithoutRemedies, deliver: deliverAfterRowLock, pairings: []pairing{handlerAndUnwrapped}, faults: silently},
	},
}, {
	name:   "keeping a mutex",
	totals: map[string]int64{payments: 2, ledgerTotal: 20},
	remedies: []program{
		{name: "deliverLocked", code: payInTwoForms(appendToLedger), deliver: deliverWithMutex},
		{name: "deliverLocked and a row lock", code: payInTwoForms(addPrintedEntry), deliver: deliverWithMutex},
		{name: "deliverLocked at REPEATABLE READ", code: payInTwoForms(appendToLedger), deliver: deliverWithMutex, isolation: sql.LevelRepeatableRead},
	},
	twins: []program{
		{name: "inside the handler", code: payUnderMutex(appendToLedger), faults: silently},
		{
			name:     "unwrapped code without the mutex",
			code:     plain(insertPayment, appendToLedger),
			deliver:  deliverWithMutex,
			pairings: []pairing{handlerAndUnwrapped},
			faults:   silently,
		},
	},
}, {
	name:   "lock in another service",
	totals: map[string]int64{payments: 2, ledgerTotal: 20},
	remedies: []program{{
		name: "around the whole call",
		code: payInTwoForms(appendToLedger),
		deliver: func(r *request, handler func(*gorm.DB) error) error {
			return r.withMutex(&r.mutexes[0], func() error { return deliverPlainly(r, handler) })
		},
	}, {
		name:  "pg_advisory_xact_lock",
		code:  inTransaction(takeAdvisoryLock, insertPayment, appendToLedger),
		needs: onPostgreSQL,
	}},
	twins: []program{{name: "inside the handler", code: payUnderMutex(appendToLedger), faults: silently}, {
		name:     "pg_advisory_xact_lock outside a transaction",
		code:     plain(takeAdvisoryLock, insertPayment, appendToLedger),
		pairings: []pairing{handlerAndUnwrapped},
		needs:    onPostgreSQL,
		faults:   silently,
	}},
}, {
	name:   "connection's isolation level",
	totals: map[string]int64{ledgerTotal: 20},
	remedies: []program{
		{name: "lock before any read", code: plain(addPrintedEntry), isolation: idempotency.ConnectionIsolation},
	},
	twins: []program{
		{name: "a read before the lock", code: plain(readWallet, addPrintedEntry), isolation: idempotency.ConnectionIsolation, needs: onMySQL, faults: byStaleRead},
		{name: "lock at REPEATABLE READ", code: plain(addPrintedEntry), isolation: sql.LevelRepeatableRead, needs: onPostgreSQL, faults: silently},
	},
}, {
	name:   "keeping a worker pool",
	totals: map[string]int64{balance: 40},
	remedies: []program{{
		name: "the whole call as one job",
		code: inHandlersOnly(plain(creditAtomically, creditAtomically), creditTwiceOnWorker),
		deliver: func(r *request, handler func(*gorm.DB) error) error {
			return r.onWorker(func() error { return deliverAfterRollback(r, handler) })
		},
	}},
	twins: []program{{name: "each statement as a job", code: creditTwiceOnWorker, faults: byHanging}},
}}

func TestReferenceOnLocksAndWorkers(t *testing.T) {
	t.Parallel()
	testdb.Require(t, testdb.RowLocks)
	testScenarios(t, referenceScenarios)
}

var payWithoutRemedies = plain(insertPayment, readAndSave, appendToLedger)

// payInTwoForms is the unlocked form of a payment in handlers, and the locked form in other code.
func payInTwoForms(ledger store) func(*request) error {
	return inHandlersOnly(plain(insertPayment, ledger), payUnderMutex(ledger))
}

func deliverWithMutex(r *request, handler func(*gorm.DB) error) error {
	mu := &r.mutexes[0]
	r.willLock(mu)
	_, err := deliverLocked(r.ctx, idempotency.Wrap(r.gormDB), mu, r.eventID, nil, func(tx *gorm.DB) error {
		r.hasLocked(mu)
		return handler(tx)
	})
	return err
}

func takeAdvisoryLock(db *gorm.DB, _ *request) error {
	return db.Exec("SELECT pg_advisory_xact_lock(1)").Error
}

func TestStoreWithItsOwnHandleWaitsForTheLock(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := newDatabase(t)
		d.reset()
		gormDB := newApplication(t, d, sql.LevelDefault).gormDB
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		ended := make(chan error)
		go func() {
			ended <- gormDB.Transaction(func(tx *gorm.DB) error {
				return errors.Join(lockParent(tx, nil), credit(gormDB.WithContext(ctx), 1, 10))
			})
		}()
		await(t, d.hasLockWait)
		cancel()
		if err := <-ended; err == nil {
			t.Error("the store's write succeeded, want a wait until the cancellation")
		}
	}, testdb.RowLocks)
}

// A pool of one connection stands for a pool whose connections are all held by such handlers.
func TestCallToTheOwnServerWaitsForAConnection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := newDatabase(t)
		d.reset()
		gormDB := openPool(t, d.dsn)
		requireNoError(t, gormDB.Use(idempotency.New(testdb.Configure(t, idempotency.Config{}))))
		pool, err := gormDB.DB()
		requireNoError(t, err)
		pool.SetMaxOpenConns(1)
		read := func(ctx context.Context) error { return readWallet(gormDB.WithContext(ctx), nil) }
		server := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { _ = read(r.Context()) }))
		defer server.Close()

		_, err = idempotency.Do(gormDB, "shop", "direct", nil, func(tx *gorm.DB) error { return read(tx.Statement.Context) })
		requireNoError(t, err)

		waits := pool.Stats().WaitCount
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		ended := make(chan error, 1)
		go func() {
			_, err := idempotency.Do(gormDB.WithContext(ctx), "shop", "over HTTP", nil, func(tx *gorm.DB) error {
				request, err := http.NewRequestWithContext(tx.Statement.Context, http.MethodGet, server.URL, http.NoBody)
				if err != nil {
					return err
				}
				response, err := server.Client().Do(request)
				if err != nil {
					return err
				}
				return response.Body.Close()
			})
			ended <- err
		}()
		await(t, func() bool { return pool.Stats().WaitCount > waits })
		cancel()
		if err := <-ended; !errors.Is(err, context.Canceled) {
			t.Errorf("got error %v, want a wait until the cancellation", err)
		}
	})
}

// SQLite shows no lock waits, so the scenarios cannot run on it.
func TestAddEntryOnSQLite(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := newDatabase(t)
		d.reset()
		d.dsn += "&_txlock=immediate" // The reference's advice depends on this part of the recommended DSN.
		gormDB := newApplication(t, d, sql.LevelDefault).gormDB
		otherProcess := openPool(t, d.dsn)
		unwrapped := make(chan error, 1)
		_, err := idempotency.Do(gormDB, "shop", "evt_1", nil, func(tx *gorm.DB) error {
			go func() { unwrapped <- addEntry(otherProcess, 1, 10) }()
			return addEntry(gormDB.WithContext(tx.Statement.Context), 1, 10)
		})
		requireNoError(t, errors.Join(err, <-unwrapped))
		if got := d.number(ledgerTotal); got != 20 {
			t.Errorf("got the running total %d, want 20", got)
		}
	}, testdb.SQLite)
}

func TestFindOrCreateAfterASoftDelete(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := newDatabase(t)
		db := d.observer
		deleted, err := findOrCreateCustomer(db, ann)
		requireNoError(t, err)
		requireNoError(t, db.Delete(&deleted).Error)
		if _, err := findOrCreateCustomer(db, ann); !errors.Is(err, gorm.ErrRecordNotFound) {
			t.Fatalf("with an index of all rows, got %v, want %v", err, gorm.ErrRecordNotFound)
		}

		requireNoError(t, db.Migrator().DropIndex(&Customer{}, "every_email"))
		liveIndex := postgresLiveIndex
		if testdb.Of(t).Has(testdb.MySQL) {
			liveIndex = mysqlLiveIndex
		}
		requireNoError(t, db.Exec(liveIndex).Error)
		created, err := findOrCreateCustomer(db, ann)
		requireNoError(t, err)
		found, err := findOrCreateCustomer(db, ann)
		requireNoError(t, err)
		if rows := d.number(customers); created.ID == deleted.ID || found.ID != created.ID || rows != 2 {
			t.Errorf("got the customers %d, %d and %d in %d rows, want the deleted one, and then a new one twice", deleted.ID, created.ID, found.ID, rows)
		}
	})
}

func TestSessionFromBeforeThePluginJoinsOnlyPartly(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := newDatabase(t)
		gormDB := openPool(t, d.dsn)
		early := gormDB.WithContext(t.Context())
		requireNoError(t, gormDB.Use(idempotency.New(testdb.Configure(t, idempotency.Config{}))))
		late := gormDB.WithContext(t.Context())

		for session, want := range map[*gorm.DB]struct {
			rejectsTransaction bool
			survivingBalance   int64
		}{early: {rejectsTransaction: true, survivingBalance: 10}, late: {}} {
			d.reset()
			_, err := idempotency.Do(gormDB, "shop", rand.Text(), nil, func(tx *gorm.DB) error {
				return addEntry(session.WithContext(tx.Statement.Context), 1, 10)
			})
			if isRejected := errors.Is(err, idempotency.ErrRefused); isRejected != want.rejectsTransaction {
				t.Errorf("got error %v for a transaction, want %+v", err, want)
			}
			_, err = idempotency.Do(gormDB, "shop", rand.Text(), nil, func(tx *gorm.DB) error {
				_, err := session.Statement.ConnPool.ExecContext(tx.Statement.Context, "UPDATE wallets SET balance = 10")
				return cmp.Or(err, idempotency.ErrSkip)
			})
			if got := d.number(balance); !errors.Is(err, idempotency.ErrSkip) || got != want.survivingBalance {
				t.Errorf("got error %v and the balance %d after a rollback, want %+v", err, got, want)
			}
		}
	}, testdb.RowLocks)
}
