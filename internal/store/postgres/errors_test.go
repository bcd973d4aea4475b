package postgres

import (
	"context"
	"errors"
	"testing"
)

// unsentError is like the errors of pgx for a statement that did not reach the server.
type unsentError struct{ error }

func (e unsentError) Unwrap() error   { return e.error }
func (unsentError) SafeToRetry() bool { return true }

// A context can end between the preparation of a statement and its execution.
func TestUnsentStatementIsTransientUnlessItsContextEnded(t *testing.T) {
	t.Parallel()
	for cause, want := range map[error]bool{errors.New("conn busy"): true, context.Canceled: false, context.DeadlineExceeded: false} {
		if got := (Dialect{}).IsTransient(unsentError{error: cause}); got != want {
			t.Errorf("%v: got %v, want %v", cause, got, want)
		}
	}
}
