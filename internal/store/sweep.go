package store

import "context"

// Sweep deletes expired keys in batches. It keeps a cursor, so it is not safe for concurrent use.
//
// It skips a key while the inbox has a row of its event that is not past its SafeUntil. A handler would otherwise run for
// that duplicate. It locks no row of the inbox.
type Sweep interface {
	// Prepare is called before each series of batches. It returns an error that wraps ErrSchema unless the table is a
	// key table.
	Prepare(ctx context.Context) error

	// Delete deletes at most limit keys, in a transaction that does nothing else.
	Delete(ctx context.Context, limit int64) (SweepResult, error)

	// ResetCursor makes the sweep consider all keys again, from the next Prepare on.
	ResetCursor()
}

// SweepResult is the result of one batch of a sweep.
type SweepResult struct {
	// Deleted is the number of deleted keys.
	Deleted int64

	// More reports that another batch may find work.
	More bool

	// Busy reports that the batch did nothing, because another sweeper is working on the table.
	Busy bool

	// Blocked reports that the batch did nothing, because it could not get a lock. Unlike with Busy, the holder may be
	// the application, which will not delete the keys.
	Blocked bool
}
