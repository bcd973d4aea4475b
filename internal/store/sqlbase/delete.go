package sqlbase

import (
	"context"
	"database/sql"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// A plain DELETE would wait for an in-flight delivery and then delete the key that it has just committed. So a read
// first finds the committed claim, and the DELETE matches only that one.

// ClaimID distinguishes successive claims of the same key.
type ClaimID string

// claimIDColumn computes a ClaimID. It is hex-encoded because some drivers reformat times.
const claimIDColumn = "HEX(CAST(claimed_at AS CHAR))"

// Delete implements store.Store.Delete. It reads before the write transaction begins, because an SQLite transaction
// can wait for another writer only until its first read.
func (t Table) Delete(ctx context.Context, runInTx store.TxRunner, key store.Key) error {
	var claim ClaimID
	err := runInTx(ctx, store.ReadOnly, func(e store.Executor) (err error) {
		claim, err = t.FindClaim(ctx, e, key, "")
		return err
	})
	if err != nil {
		return err
	}
	if claim == "" {
		return store.ErrKeyNotFound
	}
	return runInTx(ctx, store.ReadWrite, func(e store.Executor) error { return t.DeleteClaim(ctx, e, key, claim) })
}

// FindClaim returns the ID of a key's claim, or "" if the key has no row.
func (t Table) FindClaim(ctx context.Context, e store.Executor, key store.Key, suffix string) (ClaimID, error) {
	var claim string
	scan := func(rows *sql.Rows) error { return rows.Scan(&claim) }
	query := "SELECT " + claimIDColumn + " FROM " + t.Name + whereKey + suffix
	if err := e.Query(ctx, scan, query, key.Source, key.EventID); err != nil {
		return "", t.WrapError("forget key", err)
	}
	return ClaimID(claim), nil
}

// DeleteClaim deletes a key if its claim has the given ID. Otherwise it returns store.ErrKeyNotFound.
func (t Table) DeleteClaim(ctx context.Context, e store.Executor, key store.Key, claim ClaimID) error {
	return t.deleteWhere(ctx, e, whereKey+" AND "+claimIDColumn+" = ?", key.Source, key.EventID, string(claim))
}

// DeleteAnyClaim deletes a key without a preceding read, so it also deletes one that commits while it waits. It returns
// store.ErrKeyNotFound if there is no such key.
func (t Table) DeleteAnyClaim(ctx context.Context, e store.Executor, key store.Key) error {
	return t.deleteWhere(ctx, e, whereKey, key.Source, key.EventID)
}

func (t Table) deleteWhere(ctx context.Context, e store.Executor, where string, args ...any) error {
	deleted, err := e.Exec(ctx, "DELETE FROM "+t.Name+where, args...)
	if err != nil {
		return t.WrapError("forget key", err)
	}
	if deleted == 0 {
		return store.ErrKeyNotFound
	}
	return nil
}
