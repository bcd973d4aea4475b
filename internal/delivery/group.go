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
	// WasFree reports that the key had no committed row just before the delivery began.
	WasFree() bool

	// Commit stores the key and does the handler's work in one transaction, and reports whether that has committed. If so, the
	// delivery does not call its handler. If not, Commit has had no effect, unless its error wraps store.ErrOutcomeUnknown.
	Commit(ctx context.Context, digest []byte) (bool, error)
}

// isKnownFree reports that d.Group has found the key free, and that no delivery in this process may have stored it since.
func (d *Delivery) isKnownFree() bool {
	isOnlyDelivery := d.pass != nil && !d.pass.Queued() && !d.pass.RecentlyStored
	return d.Group != nil && d.Group.WasFree() && isOnlyDelivery
}

// cancellationWait is the time for the server to release the keys of a cancelled statement.
const cancellationWait = time.Second

// processInGroup commits the key using d.Group, and falls back to d.process. If the outcome of the shared commit is unknown,
// it stays unknown unless d.process claims the key, or finds it stored with a different digest. Either proves that the
// shared commit had no effect.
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
	return Failure(errors.Join(err, result.Err)) // Do not report a duplicate: the shared commit may have stored the key.
}
