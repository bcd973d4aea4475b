package inbox

import (
	"cmp"
	"fmt"
	"time"
)

// serviceKeyLifetime is a little less than the day after which many services forget an idempotency key.
const serviceKeyLifetime = 23 * time.Hour

// serviceKeyExpires reports whether the message is an external call with the default schedule. An application that has set its own
// schedule has chosen how late a call may be repeated.
func (a *attempt) serviceKeyExpires() bool {
	return a.in.hasDefaultSchedule && a.in.handlerOf(a.due.Source).kind == external
}

// mayBeForgotten reports whether the service may have forgotten a key that it got at calledAt, which is zero if there was no call.
func (a *attempt) mayBeForgotten(calledAt time.Time) bool {
	return a.serviceKeyExpires() && !calledAt.IsZero() && a.due.serverTime().Sub(calledAt) > serviceKeyLifetime
}

// isTooLateToRepeat must be called before a reservation or a hold, which would overwrite the time of the previous attempt.
func (a *attempt) isTooLateToRepeat() (bool, error) {
	if !a.mayBeForgotten(a.previousAttempt()) {
		return false, nil
	}
	isDuplicate, err := a.findKey()
	if err != nil {
		return false, fmt.Errorf("inbox: look up the key of a late call: %w", err)
	}
	return !isDuplicate, nil
}

// previousAttempt returns the time of the message's previous attempt, or an earlier one if the row no longer has it. It is zero if
// there has been none since the message was added, or since an operator has retried it.
func (a *attempt) previousAttempt() time.Time {
	if a.due.Attempts+a.due.Pauses == 0 {
		return time.Time{}
	}
	recorded := cmp.Or(a.due.FailedAt, a.due.ReceivedAt) // A hold clears FailedAt.
	longestReservation := a.in.config.Timeout * 3 / 2
	if reservedAt := a.due.RunAt.Add(-longestReservation); a.due.Running && reservedAt.After(recorded) {
		return reservedAt
	}
	return recorded
}
