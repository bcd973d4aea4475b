package idempotency

import (
	"cmp"
	"fmt"
)

// A denial is an HTTP status of 401, 403 or 429, or a gRPC code with the same meaning. It is not stored, so that a retry with a new
// token runs the handler. If the handler has written, neither outcome is safe: a rollback discards a count of wrong PINs, and a
// commit lets each retry repeat a debit. The middleware and the interceptor therefore replace such a denial with a failure.

// DenialError implements txscope.Owner.
func (*call) DenialError(table string) error { return deniedAfterWriteError{table: table} }

type deniedAfterWriteError struct{ table string }

func (e deniedAfterWriteError) Error() string {
	return fmt.Sprintf("idempotency: the handler denied its caller after a write to %s, which was rolled back; "+
		"if that write must last, as a count of wrong PINs must, make it in an earlier middleware or interceptor; "+
		"if not, deny first, roll it back in a Transaction, or pass webhook.CommitIf a rule that rejects the status: "+
		"see docs/http-middleware.md#denials-after-a-write", cmp.Or(e.table, "a table"))
}

// Reason returns the text shown in the list of failed events. See docs/troubleshooting.md.
func (deniedAfterWriteError) Reason() string {
	return "the handler denied its caller after a write, which was rolled back"
}
