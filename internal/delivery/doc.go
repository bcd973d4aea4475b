// Package delivery is the protocol by which an event is processed exactly once: claim its key, run the handler in the
// same transaction, and commit; or replay the response of the delivery that did.
//
//   - delivery.go runs the protocol for one event. Read it first.
//   - batch.go runs it for many. batch_schedule.go decides which events share a transaction, batch_attempt.go runs one
//     transaction, and batch_errors.go decides whether to bisect, retry or stop after a failure.
//   - steps.go and result.go have what the two share.
//   - group.go lets the inbox's external calls share statements.
//
// The package has no SQL and does not know what a handler does. It may import the packages store and verdict and its own
// subpackage gate, but neither database/sql, package txscope nor an implementation of store.
package delivery
