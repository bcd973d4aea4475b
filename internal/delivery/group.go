package delivery

import (
	"context"
	"errors"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Group lets a delivery that has a Before function share statements with other deliveries: see inbox/groups.go. If a method
// reports false, the delivery sends its own statements instead.
type Group interface {
	// IsFree reports that the key has no committed row.
	IsFree(ctx context.Context) bool

	// Commit reports that it has committed the key, together with the handler's work. Otherwise it has had no effect, unless
	// its error wraps store.ErrOutcomeUnknown.
	Commit(ctx context.Context, digest []byte) (bool, error)
}

// WithGroup returns the idempotency.Option that sets [Delivery.Group]. The root package assigns this variable, so that package
// inbox has the option and applications do not.
var WithGroup func(Group) any

// cancellationWait is the time for the server to release the keys of a cancelled statement.
const cancellationWait = time.Second

// processInGroup commits the key through d.Group, and falls back to process. If the outcome of the shared commit is unknown,
// only a new claim or a different digest proves that it had no effect.
func (d *Delivery) processInGroup(ctx context.Context) Result {
	committed, err := d.Group.Commit(ctx, d.Digest)
	if committed {
		d.progress.Claimed = true
		return Result{Outcome: Executed}
	}
	if !errors.Is(err, store.ErrOutcomeUnknown) {
		return d.process(ctx, time.Now().Add(d.Wait))
	}

	result := d.process(ctx, time.Now().Add(max(d.Wait, cancellationWait)))
	if groupHadNoEffect := d.progress.Claimed || result.Outcome == Mismatch; groupHadNoEffect {
		return result
	}
	return Failure(errors.Join(err, result.Err)) // A stored key may be the delivery's own.
}
