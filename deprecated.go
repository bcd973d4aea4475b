package idempotency

import (
	"context"
	"encoding/json"
	"errors"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

// This file and deprecated_inspect.go keep programs that use the API of earlier versions compiling and working.

// FromContext returns db.WithContext(ctx), whose statements join a handler's transaction automatically.
//
// Deprecated: Use db.WithContext.
func FromContext(ctx context.Context, db *gorm.DB) *gorm.DB { return db.WithContext(ctx) }

// ForeignWriteError is the error for a rejected statement.
//
// Deprecated: Use [RefusedError].
type ForeignWriteError = RefusedError

// ErrForeignWrite is the error for a rejected statement.
//
// Deprecated: Use [ErrRefused].
var ErrForeignWrite = ErrRefused

// wasUnsupported makes errors.Is match [ErrUnsupported], which earlier versions returned for every rejected statement
// except a write to another database.
func (e *RefusedError) wasUnsupported(target error) bool {
	return e.Reason != txscope.ReasonForeignWrite && errors.Is(ErrUnsupported, target)
}

// ForeignWritePolicy controls a handler's writes to another database.
//
// Deprecated: Use the context from [WithoutScope] for an intentional write.
type ForeignWritePolicy int

// The policies of Config.ForeignWrites.
//
// Deprecated: Use the context from [WithoutScope] for an intentional write.
const (
	RejectForeignWrites ForeignWritePolicy = iota // The write fails with ErrRefused.
	WarnForeignWrites                             // The write runs, and survives the handler's rollback.
	AllowForeignWrites                            // It is the same as WarnForeignWrites.
)

// ForeignWrite is never observed.
//
// Deprecated: A delivery with a rejected write is observed as [Failed], with [ErrRefused].
const ForeignWrite Kind = "foreign_write"

// AfterFind is called by GORM for each row that it has read, and fills in ResponseBody.
//
// Deprecated: Use ResponseRaw.
func (k *IdempotencyKey) AfterFind(*gorm.DB) error {
	if json.Valid(k.ResponseRaw) {
		k.ResponseBody = k.ResponseRaw
	}
	return nil
}
