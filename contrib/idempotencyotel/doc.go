// Package idempotencyotel adds OpenTelemetry spans and metrics to the idempotency plugin. [Instrument] covers deliveries
// and sweeps, and [ObserveTable] covers the idempotency_keys table, failed events and the inbox. The [README] lists the
// spans, metrics and attributes.
//
// It imports the library's public packages, package verdict, GORM and the OpenTelemetry API, but not the OpenTelemetry SDK.
//
// [README]: https://github.com/gorm-idempotency/idempotency/blob/main/contrib/idempotencyotel/README.md
package idempotencyotel

// scopeName is the instrumentation scope of the tracer and the meter.
const scopeName = "github.com/gorm-idempotency/idempotency/contrib/idempotencyotel"
