package idempotency

import (
	"context"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

// Lookup returns the row of a key: what was answered, and when. Within a transaction it sees that transaction's own
// claims too; else it reads in a short one of its own, on the handle's own connection or pool, whatever a resolver
// plugin would choose.
//
// Errors: [ErrKeyNotFound], also for a key whose claim has not committed; those of [Do] for a bad handle or key;
// [ErrSchema]; the database's.
func Lookup(ctx context.Context, db *gorm.DB, source, id string) (*IdempotencyKey, error) {
	_, keys, err := storeOf(db)
	if err != nil {
		return nil, err
	}
	key := store.Key{Source: source, EventID: id}
	if err := validateKey(key); err != nil {
		return nil, err
	}
	var found *store.Record
	err = txRunner(db, keys)(ctx, store.ReadOnly, func(e store.Executor) (err error) {
		found, err = keys.Get(ctx, e, key)
		return err
	})
	if err != nil {
		return nil, store.WithContextError(ctx, err)
	}
	if found == nil {
		return nil, ErrKeyNotFound
	}
	row := &IdempotencyKey{
		Source:         source,
		EventID:        id,
		PayloadDigest:  found.Digest,
		ResponseStatus: found.Status,
		ResponseHeader: found.Header,
		ResponseRaw:    found.Body,
		ClaimedAt:      found.ClaimedAt,
		CompletedAt:    found.CompletedAt,
		ExpiresAt:      found.ExpiresAt,
	}
	return row, row.AfterFind(nil)
}

// Forget deletes a key, so that the next delivery of the event takes effect again. It is for support, after the effect
// has been undone by hand; an answer that was given stays given. On a handle inside a transaction it is part of it.
//
// An SQLite transaction that waits for another writer sees what that writer commits, and so does Forget inside it.
//
// Errors: [ErrKeyNotFound], also for a key whose claim has not committed; [ErrReentrant] for the key that the calling
// handler holds; [RefusedError] on another database than that handler's; those of [Do] for a bad handle or key;
// [ErrSchema]; [ErrOutcomeUnknown] when nobody knows whether the key is deleted; the database's.
func Forget(ctx context.Context, db *gorm.DB, source, id string) error {
	p, keys, err := storeOf(db)
	if err != nil {
		return err
	}
	key := store.Key{Source: source, EventID: id}
	if err := validateKey(key); err != nil {
		return err
	}
	subtx, handler := txscope.Find(db.WithContext(ctx))
	standalone := subtx == nil && !gormconn.InTransaction(gormconn.ConnOf(db))
	switch {
	case standalone && handler != nil:
		return rejectForeignCall(handler)
	case subtx != nil && txscope.Holds(subtx, p.scopeKey(key)):
		return reentrantError(key)
	}
	if standalone {
		return store.WithContextError(ctx, keys.Delete(ctx, txRunner(db, keys), key))
	}
	params := store.DeleteParams{Key: key, ClaimedInProcess: txscope.InFlight(p.scopeKey(key))}
	err = txRunner(db, keys)(ctx, store.ReadWrite, func(e store.Executor) error { return keys.DeleteJoined(ctx, e, params) })
	return store.WithContextError(ctx, err)
}

// CheckSchema looks at the database's catalogue, and returns an [ErrSchema] that says what is wrong with the table and
// what to run, or nil. It reads no keys, so that a readiness probe can call it.
func CheckSchema(ctx context.Context, db *gorm.DB) error {
	_, keys, err := storeOf(db)
	if err != nil {
		return err
	}
	err = txRunner(db, keys)(ctx, store.ReadOnly, func(e store.Executor) error {
		if err := keys.CheckSchema(ctx, e); err != nil {
			return fmt.Errorf("idempotency: check the schema: %w", err)
		}
		return nil
	})
	return store.WithContextError(ctx, err)
}
