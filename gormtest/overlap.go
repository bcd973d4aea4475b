package gormtest

import (
	"cmp"
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

const (
	// overlapConns is one connection for each of the two functions, and one for the gate.
	overlapConns = 3

	// pollInterval is the pause between two looks at the database's sessions.
	pollInterval = 25 * time.Millisecond

	// idleLimit ends a wait that the database cannot show. It is counted in polls, so it grows on a loaded machine.
	idleLimit = 2 * time.Second
)

var (
	errNoCommit    = errors.New("deliver did not reach the commit of a new key")
	errReturnedNil = errors.New("it returned nil, for one of these reasons:\n" +
		"the event was a replay: use a new event ID\n" +
		"it made no call of Idempotent on this database: pass the wrapped code as the first function\n" +
		"the handler skipped the event or failed: check its data and the HTTP status, or set the inbox's LogErrors")
	errEndedWhileHeld = errors.New("deliver ended while its commit was held: it must wait for the commit, " +
		"and its deadlines must allow for a hold of a few seconds")
)

// Overlap runs other code while a delivery's writes are not yet committed, so that a [race] shows in every run:
//
//  1. It calls deliver, which must process one new event or batch on db, and holds that delivery just before its first commit.
//  2. It calls other, and waits until that has returned, or is blocked by one of the delivery's locks.
//  3. It lets the delivery commit, waits for both functions, and returns their errors.
//
// Overlap does not detect a race itself, so check the errors and the rows afterwards:
//
//	paid, cancelled := gormtest.Overlap(t, gormDB,
//		func(ctx context.Context) error { return shop.ReceivePayment(ctx, "evt_1", order.ID) },
//		func(ctx context.Context) error { return shop.Cancel(ctx, order.ID) },
//	)
//
// The test fails if deliver commits no new key, or if a function panics or exceeds the timeout of [WithTimeout]. The other
// options do not apply. Deadlines must allow for a hold of three seconds. Stop background workers first.
//
// db needs the plugin, at least three connections, and a database that no other test is using: Overlap creates a trigger
// there, and ends open transactions after a failure. On MySQL and MariaDB, connect as root, and on MySQL keep
// performance_schema on. SQLite is not supported.
//
// Overlap misses a race in these cases:
//
//   - The race is in the middle of the held handler. To test its reads, pass a second event as other.
//   - Before other reads the row, it is blocked, idles for two seconds, or takes half of Config.HandlerTimeout.
//   - The racing write follows SET CONSTRAINTS ALL IMMEDIATE on PostgreSQL, or a call inside another transaction on MySQL or MariaDB.
//
// [race]: https://github.com/gorm-idempotency/idempotency/blob/main/docs/testing.md#race-tests
func Overlap(t testing.TB, db *gorm.DB, deliver, other func(context.Context) error, opts ...Option) (deliverErr, otherErr error) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	o := &overlap{t: t, ctx: ctx, timeout: newSettings(opts).timeout}
	if err := o.connect(db); err != nil {
		t.Fatalf("gormtest: %v", err)
	}
	defer o.conn.Close()
	if err := o.createGate(); err != nil {
		t.Fatalf("gormtest: %v", err)
	}

	failure := o.run(deliver, other)
	if failure != nil {
		failure = errors.Join(failure, o.abort())
	}
	if err := errors.Join(failure, o.dropGate()); err != nil {
		t.Fatalf("gormtest: %v", err)
	}
	return o.deliver.err, o.other.err
}

// overlap is one call of [Overlap].
type overlap struct {
	t   testing.TB
	ctx context.Context

	timeout, handlerTimeout time.Duration

	// conn is the connection of pool that sends all statements of gate.
	pool *sql.DB
	conn *sql.Conn
	gate gateSQL

	// deliver and other are nil until they start.
	deliver, other *task
}

// connect checks that the handle is suitable, and takes one of its connections.
func (o *overlap) connect(db *gorm.DB) error {
	config, err := idempotency.ConfigOf(db)
	if err != nil {
		return err
	}
	o.handlerTimeout = config.HandlerTimeout
	table, err := store.ParseTable(config.Table)
	if err != nil {
		return err
	}
	d, err := dialectOf(db)
	if err != nil {
		return err
	}
	if o.gate, err = d.gateSQL(table); err != nil {
		return err
	}
	if gormconn.InTransaction(gormconn.ConnOf(db)) {
		return errors.New("the handle is in a transaction, where no delivery commits: give the test its own database")
	}
	if o.pool, err = db.DB(); err != nil {
		return err
	}
	if size := o.pool.Stats().MaxOpenConnections; size > 0 && size < overlapConns {
		return fmt.Errorf("the pool is too small: Overlap needs %d connections, but SetMaxOpenConns allows %d", overlapConns, size)
	}
	ctx, cancel := setupContext()
	defer cancel()
	if o.conn, err = o.pool.Conn(ctx); err != nil {
		return fmt.Errorf("get a connection from the pool: %w", err)
	}
	return nil
}

func (o *overlap) createGate() error {
	// Otherwise a missing privilege would fail a test only in the runs in which other takes long enough.
	if _, err := o.gate.observe(o.ctx, o.conn, 0); err != nil {
		return err
	}
	if err := o.exec(o.gate.create); err != nil {
		return fmt.Errorf("create a trigger on the key table: %w\nuse a migrated database that no other test is using, "+
			"and a role that may create triggers; if a killed test has left the trigger, run: %s", err, o.gate.drop)
	}
	return nil
}

func (o *overlap) dropGate() error {
	if err := o.exec(o.gate.drop); err != nil {
		return fmt.Errorf("%s: %w\nend any transaction that the test has left open, and then run that statement", o.gate.drop, err)
	}
	return nil
}

func (o *overlap) exec(statement string) error {
	ctx, cancel := setupContext()
	defer cancel()
	_, err := o.conn.ExecContext(ctx, statement)
	return err
}

// run takes the three steps of [Overlap]. An error fails the test.
func (o *overlap) run(deliver, other func(context.Context) error) error {
	o.t.Helper()
	if err := o.exec(o.gate.lock); err != nil {
		return err
	}
	o.deliver = startTask(o.ctx, rand.Text(), deliver)
	heldSession, err := o.awaitHold()
	if err != nil {
		return err
	}

	o.other = startTask(o.ctx, rand.Text(), other)
	if err := o.awaitOther(heldSession); err != nil {
		return err
	}
	if o.deliver.hasEnded() {
		return errors.Join(errEndedWhileHeld, o.deliver.err)
	}

	if err := o.exec(o.gate.unlock); err != nil {
		return err
	}
	if err := o.awaitEnd("deliver", o.deliver); err != nil {
		return err
	}
	return o.awaitEnd("other", o.other)
}

// awaitHold returns the ID of the delivery's session, once that waits at the gate.
func (o *overlap) awaitHold() (int64, error) {
	began := time.Now()
	waitsBefore := o.pool.Stats().WaitCount
	for !o.deliver.await(pollInterval) {
		var session int64
		if err := o.conn.QueryRowContext(o.ctx, o.gate.heldSession).Scan(&session); err != nil || session != 0 {
			return session, err
		}
		if time.Since(began) > o.timeout {
			return 0, fmt.Errorf("%w: %w", errNoCommit, cmp.Or(o.checkPool(waitsBefore), o.deliver.timeoutError(o.timeout)))
		}
	}
	return 0, fmt.Errorf("%w: %w", errNoCommit, cmp.Or(o.deliver.err, errReturnedNil))
}

// awaitOther returns when the delivery may commit.
func (o *overlap) awaitOther(heldSession int64) error {
	o.t.Helper()
	began := time.Now()
	waitsBefore := o.pool.Stats().WaitCount
	for idleTime := time.Duration(0); idleTime < idleLimit && !o.hasHeldTooLong(time.Since(began)); {
		if o.other.await(pollInterval) {
			return nil
		}
		seen, err := o.gate.observe(o.ctx, o.conn, heldSession)
		if err != nil || seen.blocked {
			return err
		}
		idleTime += pollInterval
		if seen.working {
			idleTime = 0
		}
	}

	if err := o.checkPool(waitsBefore); err != nil {
		return err
	}
	o.t.Logf("gormtest: releasing the commit after %v, although the database does not show that other is blocked: "+
		"that is correct if it waits for a mutex, but can miss a race if it is only slow", time.Since(began).Round(time.Millisecond))
	return nil
}

// hasHeldTooLong reports whether a correct handler in other could soon time out, or other has been working for too long, as a
// loop that polls for a lock would.
func (o *overlap) hasHeldTooLong(held time.Duration) bool {
	nearsHandlerTimeout := o.handlerTimeout > 0 && held > o.handlerTimeout/2
	return nearsHandlerTimeout || held-idleLimit > o.timeout
}

// checkPool returns an error if the pool is full, and its WaitCount shows that a function has waited for a connection.
func (o *overlap) checkPool(waitsBefore int64) error {
	stats := o.pool.Stats()
	if stats.InUse == stats.MaxOpenConnections && stats.WaitCount > waitsBefore {
		return fmt.Errorf("the pool is too small: all %d connections are in use, one of them by Overlap; raise SetMaxOpenConns", stats.InUse)
	}
	return nil
}

// awaitEnd returns an error unless a function returns in time. The function's own error is not a failure.
func (o *overlap) awaitEnd(name string, function *task) error {
	if !function.await(o.timeout) {
		return fmt.Errorf("%s did not return after the commit was released: %w", name, function.timeoutError(o.timeout))
	}
	if isFatal(function.err) {
		return fmt.Errorf("%s did not return: %w", name, function.err)
	}
	return nil
}

// abort stops the functions after a failure, and ends any transaction that they leave open, which would block
// dropGate.
func (o *overlap) abort() error {
	unlockErr := o.exec(o.gate.unlock)
	for _, function := range []*task{o.deliver, o.other} {
		if function != nil {
			function.stop()
		}
	}
	return errors.Join(unlockErr, o.gate.endTransactions(o.ctx, o.conn))
}
