package idempotency

import (
	"context"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

// Lookup returns the row of a key, including its response and claim time. Inside a transaction, it also sees that
// transaction's own claims. Otherwise it uses a short transaction on db's own connection or pool, bypassing any
// resolver plugin.
//
// It returns [ErrKeyNotFound] if the key does not exist or its claim has not committed, and the same errors as [Do] for
// an invalid handle or key. It can also return [ErrSchema] or a database error.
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

// Forget deletes a key, so that the next delivery of the event is reprocessed. It is intended for support work, after
// the event's writes have been reverted manually. It cannot retract a response that was already sent. If db is in a
// transaction, the delete is part of it.
//
// On SQLite, a transaction that waits for another writer sees what that writer commits, and so does Forget inside it.
//
// Forget returns:
//   - [ErrKeyNotFound] if the key does not exist or its claim has not committed.
//   - [ErrReentrant] if the calling handler holds the key.
//   - [RefusedError] if db is not the calling handler's database.
//   - [ErrOutcomeUnknown] if it is unknown whether the key was deleted.
//   - The same errors as [Do] for an invalid handle or key.
//   - [ErrSchema] or a database error.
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
	err = txRunner(db, keys)(ctx, store.ReadWrite, func(e store.Executor) error {
		return keys.DeleteJoined(ctx, e, store.DeleteParams{Key: key, ClaimedInProcess: txscope.InFlight(p.scopeKey(key))})
	})
	return store.WithContextError(ctx, err)
}

// CheckSchema validates the table using the database's catalog. If there is a problem, it returns an [ErrSchema] that
// describes it and what to run to fix it. It reads no keys, so it is suitable for a readiness probe.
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
