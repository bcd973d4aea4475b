package postgres

import (
	"database/sql"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"weak"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// All databases of a server share one lock table, whose nominal size is max_connections * max_locks_per_transaction.
// A transaction that needs more than a few locks reserves them first, and all reservations together get half of that
// size. Reservations are advisory locks themselves, so they hold across processes and end with their transaction.
//
// There are two pools, each a quarter of the table:
//
//   - Tokens are cheap to take, but an advisory lock is visible only in its own database. Each database therefore has
//     a fixed, equal part of them. The maintenance database counts only for itself.
//   - A transaction that gets too few tokens posts a notice with the number of its locks, and then adds up the notices
//     of the whole server. That reads the entire lock table, which is why it comes second.

const (
	// unreservedLocks is how many locks a transaction takes without a reservation.
	unreservedLocks = 16

	// locksPerToken is how many locks a token stands for, in addition to its own.
	locksPerToken = 32

	// locksPerReservation is how many locks joined calls reserve ahead, so that few of them need the extra statement.
	locksPerReservation = 2 * locksPerToken

	// maxLocksPerTx keeps one long transaction from using up the reservations of all others.
	maxLocksPerTx = 2000

	// reservationPause is how long no locks are reserved after the server has run out of them, or has forbidden it.
	reservationPause = time.Minute
)

// reserveLocks returns an expression that reports whether the transaction may hold a total number of locks. What the
// transaction has reserved before counts towards that total.
func reserveLocks(total string) string {
	const poolSize = `current_setting('max_connections')::bigint * current_setting('max_locks_per_transaction')::int / 4`
	tokens := `(wanted.locks + ` + strconv.Itoa(locksPerToken-1) + `) / ` + strconv.Itoa(locksPerToken)
	// OFFSET 0 hides the total from the planner, which would otherwise plan the statement again for each value.
	return `(SELECT CASE WHEN wanted.locks <= ` + strconv.Itoa(unreservedLocks) + ` THEN true
  WHEN (SELECT count(*) FROM (SELECT 1 FROM generate_series(1, ` + poolSize + ` / ` + strconv.Itoa(locksPerToken+1) + ` / (
      SELECT count(*) FROM pg_catalog.pg_database WHERE datname = current_database() OR NOT datistemplate AND datname <> 'postgres')) AS token
    WHERE pg_try_advisory_xact_lock(` + tokenLockClass + `, token::int) LIMIT ` + tokens + `) AS taken) = ` + tokens + ` THEN true
  WHEN pg_try_advisory_xact_lock_shared(` + noticeLockClass + `, wanted.locks) THEN (SELECT sum(notice) FROM (
    SELECT max(objid::bigint) FROM pg_catalog.pg_lock_status() WHERE locktype = 'advisory' AND classid = ` + noticeLockClass + ` AND objsubid = 2
    GROUP BY virtualtransaction) AS notices (notice)) <= ` + poolSize + `
  ELSE false END FROM (SELECT ` + total + ` OFFSET 0) AS wanted (locks))`
}

// reserveQuery returns a row if the reservation is granted.
var reserveQuery = `SELECT 1 WHERE ` + reserveLocks("$1::int")

// reserveForClaim accounts for the locks of a joined claim, and reserves more if needed.
func (t *joinedTx) reserveForClaim() error {
	t.share.add(locksPerClaim)
	covered := t.share.held <= max(t.share.reserved, unreservedLocks)
	if covered || t.share.exhausted {
		return nil
	}
	if t.store.locks.isPaused() {
		t.share.exhausted = true
		return nil
	}
	err := t.reserve(min(t.share.held+locksPerReservation, maxLocksPerTx))
	return t.retryIfReservationForbidden(err)
}

// retryIfReservationForbidden pauses reservations and returns store.ErrRetryTx if the role may not read the catalogs
// that reserveLocks needs. The retry claims its keys without locks. Other errors are returned unchanged.
func (t *baseTx) retryIfReservationForbidden(err error) error {
	if SQLState(err) != "42501" { // insufficient_privilege
		return err
	}
	// Only the message distinguishes these objects from the key table. Their names are the same in every language.
	namesCatalog := strings.Contains(err.Error(), "pg_database") || strings.Contains(err.Error(), "pg_lock_status")
	if !namesCatalog {
		return err
	}
	t.store.locks.pause()
	t.executor.Logger.Warn(t.ctx, "idempotency: the role lacks the privileges to reserve locks, so deliveries need extra round trips "+
		"during batches and long transactions; grant it SELECT on pg_database and EXECUTE on pg_lock_status()")
	return store.RetryTx(err)
}

// reserve asks the server whether the transaction may hold a total number of locks, and updates t.share.
func (t *baseTx) reserve(total int) error {
	if total <= unreservedLocks {
		return nil
	}
	granted, err := t.hasRow("reserve locks", reserveQuery, total)
	if err != nil {
		return err
	}
	if granted {
		t.share.reserved = total
		return nil
	}
	t.share.exhausted = true
	if !t.store.locks.warned.Swap(true) {
		t.executor.Logger.Warn(t.ctx, "idempotency: batches and long transactions have used up their share of the server's lock table, "+
			"so deliveries need extra round trips; raise max_locks_per_transaction or run fewer batches concurrently")
	}
	return nil
}

// MockClaimTime is the encoded claim time that the mocks of package gormtest return: 2000-01-01 00:00 UTC. Such claims
// are not counted, because a mock has no lock table and expects no reservation.
const MockClaimTime = "0000000000000000"

// lockShare is a transaction's use of the lock table. It may overstate, because a rollback to an application's
// savepoint releases locks unnoticed.
type lockShare struct {
	// held counts the locks of its keys.
	held int

	// reserved is the total that joined calls may hold without a further reservation.
	reserved int

	// exhausted reports that further claims take the overflow lock instead of their keys' locks.
	exhausted bool
}

func (s *lockShare) add(locks int) {
	s.held += locks
	if s.held > maxLocksPerTx {
		s.exhausted = true
	}
}

// lockBudget keeps the shares of transactions from one call to the next. The library is not notified when a caller's
// transaction ends, so it holds them with weak pointers.
type lockBudget struct {
	// pausedUntil is the Unix time until which batches, and joined calls that need a reservation, take no lock per key.
	pausedUntil atomic.Int64

	warned atomic.Bool

	mu     sync.Mutex
	shares map[weak.Pointer[sql.Tx]]lockShare
}

func (b *lockBudget) pause() { b.pausedUntil.Store(time.Now().Add(reservationPause).Unix()) }

func (b *lockBudget) isPaused() bool { return time.Now().Unix() <= b.pausedUntil.Load() }

// shareOf returns what earlier calls have recorded for a transaction.
func (b *lockBudget) shareOf(conn any) lockShare {
	tx, ok := conn.(*sql.Tx)
	if !ok {
		return lockShare{}
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.shares[weak.Make(tx)]
}

// record adds the locks of a call that began when the transaction held locksBefore. Other calls may have ended since.
// Rolling back to a savepoint releases the locks and reservations taken after it, so such a call must not be recorded.
func (b *lockBudget) record(conn any, call lockShare, locksBefore int) {
	tx, ok := conn.(*sql.Tx)
	if !ok {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.shares == nil {
		b.shares = make(map[weak.Pointer[sql.Tx]]lockShare)
	}
	w := weak.Make(tx)
	share, known := b.shares[w]
	if !known {
		runtime.AddCleanup(tx, b.remove, w)
	}
	share.add(call.held - locksBefore)
	share.reserved = max(share.reserved, call.reserved)
	share.exhausted = share.exhausted || call.exhausted
	b.shares[w] = share
}

func (b *lockBudget) remove(w weak.Pointer[sql.Tx]) {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.shares, w)
}
