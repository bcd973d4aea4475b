package store

import (
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store/errtree"
)

// Applications retry conflicts, such as deadlocks, in loops. Inside a handler, a retry cannot succeed once the conflict has
// stopped the transaction. If each later statement returned the conflict again, such a loop would never end. Those statements
// therefore hide it, and the call reveals it, because retrying the call does work.

// ErrStopped takes the place of a hidden conflict. Loops also match texts, so it must not name one.
var ErrStopped = fmt.Errorf("%w: a transient database error has stopped it; return this error, and retry the whole delivery", ErrCannotCommit)

// HideConflict returns the error for a statement that cannot run because of an earlier error. That is ErrStopped if the
// server reported a transient error, and otherwise the earlier error itself. The dialects classify both alike.
func HideConflict(classifier ErrorClassifier, earlier error) error {
	if classifier.IsFromServer(earlier) && classifier.IsTransient(earlier) {
		return errtree.Hide(earlier, ErrStopped)
	}
	return earlier
}
