// Package idempotencyotel adds OpenTelemetry spans and metrics to the idempotency plugin. [Instrument] covers
// deliveries and sweeps, and [ObserveTable] covers the idempotency_keys table, failed events and the inbox. README.md
// lists the metrics.
//
// A call has the span idempotency.delivery, or idempotency.batch for DoBatch. The spans have these attributes:
//   - event.source, and for a delivery event.id and idempotency.outcome.
//   - idempotency.attempt, the number of an inbox attempt.
//   - idempotency.batch.size, and a count for each outcome, such as idempotency.batch.executed.
//   - idempotency.waited, the longest wait for another delivery, in seconds.
//   - idempotency.provisional, if the call joined a transaction. Its outcome is executed even if that transaction rolls back.
//   - error.type, for a panic or any error except ErrSkip and ErrPostponed. The span then has the status Error.
//
// In the metrics, each event of a batch is recorded with the duration of the whole call.
//
// The package imports the library's public packages, package verdict, GORM and the OpenTelemetry API, but not the OpenTelemetry SDK.
package idempotencyotel

// scopeName is the instrumentation scope of the tracer and the meter.
const scopeName = "github.com/gorm-idempotency/idempotency/contrib/idempotencyotel"
