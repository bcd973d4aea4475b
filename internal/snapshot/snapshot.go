// Package snapshot tells package webhook when a read ahead of a handler would make that handler read old rows. webhook
// cannot find that out through the public API, because the isolation level can be in an opaque option.
//
// The package imports only GORM.
package snapshot

import "gorm.io/gorm"

// TakenByFirstRead reports whether idempotency.Do would begin a transaction in which the first plain read may take the
// snapshot for all later ones. opts is the call's []idempotency.Option. It does no I/O, and reports false for invalid
// arguments.
//
// The root package assigns this variable, so that package webhook has the function and applications do not.
var TakenByFirstRead func(db *gorm.DB, opts any) bool
