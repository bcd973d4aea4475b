// Package snapshot lets package webhook look up an event's earlier ID without taking the handler's snapshot. The public API
// cannot do that, because only the call knows its isolation level, and when it is about to claim its key.
//
// The package imports nothing.
package snapshot

// WithLookup returns an option of idempotency.Do, which takes one for each ID. Its type is:
//
//	func(id string, report func(*idempotency.Result, error)) idempotency.Option
//
// If the call begins a transaction in which the first plain read would take the snapshot for all later ones, it looks id up just
// before its claim. Just before the handler, it passes the result to report, in the form of idempotency.Replay. Otherwise the option
// does nothing, and the handler can call Replay itself.
//
// The root package assigns this variable, so that package webhook has the option and applications do not.
var WithLookup any
