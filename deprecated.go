package idempotency

import (
	"context"
	"encoding/json"
	"errors"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

// What earlier versions offered, and nobody needs today. It stays, so that programs that were written against them keep
// compiling and working.

// FromContext returns db.WithContext(ctx), whose statements find a handler's transaction by themselves.
//
// Deprecated: call db.WithContext.
func FromContext(ctx context.Context, db *gorm.DB) *gorm.DB { return db.WithContext(ctx) }

// ForeignWriteError is the error of a statement that was refused.
//
// Deprecated: it is called [RefusedError].
type ForeignWriteError = RefusedError

// ErrForeignWrite is the error of a statement that was refused.
//
// Deprecated: it is called [ErrRefused].
var ErrForeignWrite = ErrRefused

// wasUnsupported lets errors.Is find [ErrUnsupported] in what was refused under that name: all but a write to another
// database.
func (e *RefusedError) wasUnsupported(target error) bool {
	return e.Reason != txscope.ReasonForeignWrite && errors.Is(ErrUnsupported, target)
}

// ForeignWritePolicy says what happens to a handler's write to another database than its own.
//
// Deprecated: make a write that is meant with the context of [WithoutScope].
type ForeignWritePolicy int

// The policies of Config.ForeignWrites.
//
// Deprecated: make a write that is meant with the context of [WithoutScope].
const (
	RejectForeignWrites ForeignWritePolicy = iota // the write fails with ErrRefused
	WarnForeignWrites                             // the write to the other database goes ahead, and outlives the handler's rollback
	AllowForeignWrites                            // the same
)

// ForeignWrite is never observed.
//
// Deprecated: a write that is refused makes its delivery [Failed], with [ErrRefused].
const ForeignWrite Kind = "foreign_write"

// AfterFind is called by GORM for each row that it has read, and fills in ResponseBody.
//
// Deprecated: read ResponseRaw.
func (k *IdempotencyKey) AfterFind(*gorm.DB) error {
	if json.Valid(k.ResponseRaw) {
		k.ResponseBody = k.ResponseRaw
	}
	return nil
}
