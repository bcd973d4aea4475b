package idempotency

import (
	"context"

	"gorm.io/gorm"
)

// DB is a *gorm.DB with one more method, [DB.Idempotent]. Create one with [Wrap], and use it for ordinary GORM calls
// too.
//
// [DB.WithContext] returns a *DB. GORM's other methods, such as Session, Debug and Begin, return a plain *gorm.DB: wrap
// the result again, or pass it to [Do].
//
// Pass the field db.DB to functions that take a *gorm.DB. The field hides GORM's method of the same name, so the
// underlying *sql.DB is db.DB.DB().
type DB struct {
	*gorm.DB
}

// Wrap adds the method [DB.Idempotent] to db. It does not register the plugin: call db.Use for that, before or after
// Wrap. Idempotent returns [ErrNotRegistered] without the plugin, and [ErrUnsupported] if db is nil.
func Wrap(db *gorm.DB) *DB { return &DB{DB: db} }

// Idempotent runs fc in a transaction, unless the event (source, id) has already been processed. The idempotency key,
// fc's writes and its response commit together. A duplicate skips fc and returns the stored response, with
// Result.Replayed set. If fc returns an error, everything rolls back and the event can be retried.
//
// It is the method form of [Do], which documents the arguments and errors.
func (d *DB) Idempotent(source, id string, body []byte, fc func(tx *gorm.DB) error, opts ...Option) (*Result, error) {
	return Do(d.DB, source, id, body, fc, opts...)
}

// WithContext returns a handle that uses ctx, both for [DB.Idempotent] and for ordinary GORM calls.
func (d *DB) WithContext(ctx context.Context) *DB {
	if !isOpened(d.DB) {
		return d // Idempotent reports the error.
	}
	return Wrap(d.DB.WithContext(ctx))
}

// Unwrap returns the embedded *gorm.DB.
func (d *DB) Unwrap() *gorm.DB { return d.DB }
