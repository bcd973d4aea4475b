package idempotency

// Call is the argument of Config.Trace. It describes a call of [Do], [DoValue] or [DoBatch] that is about to start.
type Call struct {
	Source string

	// EventID is empty for a batch.
	EventID string

	// Batch is true for DoBatch.
	Batch bool

	// Events is the number of events in the batch, or 1.
	Events int
}

// startTrace calls Config.Trace, and uses the context that it returns for the rest of the request.
func (r *request) startTrace(call Call) {
	trace := r.plugin.config.Trace
	if trace == nil {
		return
	}
	logPanics(r.ctx, r.db, "Config.Trace", func() {
		ctx, end := trace(r.ctx, call)
		r.traceEnd = end
		if ctx != nil {
			r.ctx = ctx
		}
	})
}

// endTrace calls the function that Config.Trace returned.
func (r *request) endTrace(err error) {
	if r.traceEnd != nil {
		logPanics(WithoutScope(r.ctx), r.db, "the end function of Config.Trace", func() { r.traceEnd(err) })
	}
}
