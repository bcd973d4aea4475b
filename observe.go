package idempotency

import (
	"context"
	"time"

	"gorm.io/gorm"
)

// Kind is the outcome of a delivery, or the type of another observation, such as a sweep. Its values are suitable as
// metric labels.
type Kind string

// The kinds of [Observation].
const (
	Executed       Kind = "executed"        // The handler ran, and its writes are committed (or Provisional).
	Replayed       Kind = "replayed"        // A duplicate received the stored response.
	InFlight       Kind = "in_flight"       // Another delivery holds the key: ErrInFlight.
	Mismatch       Kind = "mismatch"        // The ID was reused with a different payload: ErrDigestMismatch.
	Failed         Kind = "failed"          // Any other error, or a panic, occurred. Nothing was written.
	OutcomeUnknown Kind = "outcome_unknown" // The call returned ErrOutcomeUnknown.
	Declined       Kind = "declined"        // The handler returned ErrSkip, leaving the event to another consumer.
	Postponed      Kind = "postponed"       // An ordered batch stopped at an earlier event: ErrPostponed.
	Refused        Kind = "refused"         // Package webhook rejected a request before any database work.
	Swept          Kind = "swept"           // The sweeper deleted Count expired keys.
)

// Observation is the argument of Config.Observe. There is one for each call of Do with valid arguments, each event of
// DoBatch, each request that package webhook rejects, and each sweep. It contains neither payload nor response.
type Observation struct {
	Kind    Kind
	Source  string
	EventID string

	// Duration is the duration of the whole call.
	Duration time.Duration

	// Waited is the part of Duration spent waiting for another delivery of the event.
	Waited time.Duration

	// Provisional reports that the call joined a transaction, which has not committed yet.
	Provisional bool

	// Count is the number of deleted keys, if Kind is Swept.
	Count int64

	// Err is the error that the call returned, or reports that its handler panicked. It is nil for a replay that
	// DoValue could not decode.
	Err error
}

// observe calls Config.Observe after a transaction has ended. Its writes do not belong to any handler.
func (p *Plugin) observe(ctx context.Context, db *gorm.DB, observation Observation) {
	if p.config.Observe == nil {
		return
	}
	ctx = WithoutScope(ctx)
	logPanics(ctx, db, "Config.Observe", func() { p.config.Observe(ctx, observation) })
}

// logPanics calls a user's function that can no longer change the outcome, and logs a panic instead of propagating it.
func logPanics(ctx context.Context, db *gorm.DB, name string, fn func()) {
	defer func() {
		if panicked := recover(); panicked != nil {
			// Only the type is logged, because the text may contain a payload.
			db.Logger.Error(ctx, "idempotency: %s panicked with a value of type %T", name, panicked)
		}
	}()
	fn()
}
