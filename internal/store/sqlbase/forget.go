package sqlbase

import (
	"context"
	"database/sql"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// A plain DELETE would wait for an in-flight delivery and then delete the key that it has just committed. So a read
// first finds the committed claim, and the DELETE matches only that one.

// claimID tells successive claims of one key apart. It is hex-encoded because some drivers reformat times.
const claimID = "HEX(CAST(claimed_at AS CHAR))"

// Delete implements store.Store.
func (d *Database) Delete(ctx context.Context, runInTx store.TxRunner, key store.Key) error {
	return requireFound(d.forgetStandalone(ctx, runInTx, key))
}

// DeleteJoined implements store.Store.
func (d *Database) DeleteJoined(ctx context.Context, e store.Executor, p store.DeleteParams) error {
	// After a read, an SQLite transaction can no longer wait for another writer. Skip the read if possible.
	if d.OneWriter() && !p.ClaimedInProcess {
		return requireFound(d.deleteAnyClaim(ctx, e, p.Key))
	}
	return requireFound(d.forget(ctx, e, p.Key))
}

func requireFound(found bool, err error) error {
	if err == nil && !found {
		return store.ErrKeyNotFound
	}
	return err
}

// forget deletes a key inside an existing transaction, and reports whether it was there.
func (d *Database) forget(ctx context.Context, e store.Executor, key store.Key) (bool, error) {
	claim, err := d.findClaim(ctx, e, key, d.Newest("SKIP LOCKED"))
	if err == nil && claim == "" { // The key may be committed, and locked by another transaction.
		claim, err = d.findClaim(ctx, e, key, d.OnlyCommitted(d.name))
	}
	if err != nil || claim == "" {
		return false, err
	}
	return d.deleteClaim(ctx, e, key, claim)
}

// deleteAnyClaim is forget without the read, so it also deletes a key that commits while it waits.
func (d *Database) deleteAnyClaim(ctx context.Context, e store.Executor, key store.Key) (bool, error) {
	deleted, err := e.Exec(ctx, "DELETE FROM "+d.name+thisKey, key.Source, key.EventID)
	return deleted > 0, d.explain("forget key", err)
}

// forgetStandalone is Forget outside a transaction. It reads before the write transaction begins, because an SQLite
// transaction can wait for another writer only until its first read.
func (d *Database) forgetStandalone(ctx context.Context, together store.TxRunner, key store.Key) (found bool, err error) {
	var claim string
	err = together(ctx, store.ReadOnly, func(e store.Executor) (err error) {
		claim, err = d.findClaim(ctx, e, key, "")
		return err
	})
	if err != nil || claim == "" {
		return false, err
	}
	err = together(ctx, store.ReadWrite, func(e store.Executor) (err error) {
		found, err = d.deleteClaim(ctx, e, key, claim)
		return err
	})
	return found, err
}

// findClaim returns the claimID of a key, or "" if it has no row.
func (d *Database) findClaim(ctx context.Context, e store.Executor, key store.Key, locking string) (claim string, err error) {
	scan := func(rows *sql.Rows) error { return rows.Scan(&claim) }
	err = e.Query(ctx, scan, "SELECT "+claimID+" FROM "+d.name+thisKey+locking, key.Source, key.EventID)
	return claim, d.explain("forget key", err)
}

func (d *Database) deleteClaim(ctx context.Context, e store.Executor, key store.Key, claim string) (bool, error) {
	deleted, err := e.Exec(ctx, "DELETE FROM "+d.name+thisKey+" AND "+claimID+" = ?", key.Source, key.EventID, claim)
	return deleted > 0, d.explain("forget key", err)
}
