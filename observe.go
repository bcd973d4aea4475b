package idempotency

import (
	"context"
	"time"

	"gorm.io/gorm"
)

// Kind is what became of a delivery, or what else happened that an operator wants to count. It is a word that can
// serve as a metric's label.
type Kind string

// The kinds of [Observation].
const (
	Executed       Kind = "executed"        // the handler ran, and its effect is committed (or Provisional)
	Replayed       Kind = "replayed"        // a duplicate got the stored answer
	InFlight       Kind = "in_flight"       // another delivery holds the key: ErrInFlight
	Mismatch       Kind = "mismatch"        // the id came with another payload: ErrDigestMismatch
	Failed         Kind = "failed"          // any other error, or a panic; nothing was written
	OutcomeUnknown Kind = "outcome_unknown" // ErrOutcomeUnknown
	Declined       Kind = "declined"        // ErrSkip: the handler has left the event to somebody else
	Refused        Kind = "refused"         // a request had no effect before any database work: see the package webhook
	Swept          Kind = "swept"           // the sweeper deleted Count expired keys
)

// Observation is what Config.Observe is told: one for each call of Do that was not refused for its arguments, one for
// each event of DoBatch, one for each request that the package webhook refuses, and one for each sweep. It contains no
// payload and no answer.
type Observation struct {
	Kind        Kind
	Source      string
	EventID     string
	Duration    time.Duration // of the whole call
	Waited      time.Duration // the part of Duration that was spent waiting for another delivery of the event
	Provisional bool          // the call was joined: the caller's transaction has not committed yet
	Count       int64         // keys deleted, for Swept
	Err         error         // what the call returned, or that its handler panicked; nil for a replay that DoValue could not decode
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
			db.Logger.Error(ctx, "idempotency: %s panicked with a %T", name, panicked)
		}
	}()
	fn()
}
