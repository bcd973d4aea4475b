package store

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// MySQL's driver ignores the context of a transaction during COMMIT and ROLLBACK, so a connection that has stopped responding
// would block the caller forever. database/sql cannot close a connection that is in use. The functions in this file
// therefore leave the connection and a goroutine behind, until the driver or the operating system gives up.
//
// They are not for the transaction of a delivery, whose hooks and locks depend on its end.

// ErrNoResponse means that the library has stopped waiting for a transaction of its own.
var ErrNoResponse = errors.New("the database connection did not respond")

// endGracePeriod lets a healthy connection report its result if the context ends just before the response.
const endGracePeriod = 5 * time.Second

// AwaitCommit returns the result of commit, or stops waiting for it soon after ctx has ended. The error then wraps
// [ErrNoResponse] and the error of ctx. The outcome is unknown, and the caller must not use the transaction again.
func AwaitCommit(ctx context.Context, commit func() error) error {
	returned, err := await(ctx, commit)
	if !returned {
		return noResponse(ctx, "COMMIT")
	}
	return err
}

// AwaitRollback is like [AwaitCommit], but returns no error other than [ErrNoResponse]: after any other, the transaction has
// already ended, or ends with its connection.
//
// Callers return that error in place of their own result. The result is older than the deadline by then, and nothing else would
// reveal the delay.
func AwaitRollback(ctx context.Context, rollback func() error) error {
	hadTimeLeft := ctx.Err() == nil
	returned, err := await(ctx, rollback)
	driverGaveUp := hadTimeLeft && ctx.Err() != nil && errors.Is(err, context.DeadlineExceeded) // pgx observes the context.
	if !returned || driverGaveUp {
		return noResponse(ctx, "ROLLBACK")
	}
	return nil
}

func await(ctx context.Context, end func() error) (returned bool, err error) {
	result := make(chan error, 1)
	go func() { result <- end() }()
	select {
	case err := <-result:
		return true, err
	case <-ctx.Done():
	}
	select {
	case err := <-result:
		return true, err
	case <-time.After(endGracePeriod):
		return false, nil
	}
}

func noResponse(ctx context.Context, statement string) error {
	return fmt.Errorf("%w to %s: %w", ErrNoResponse, statement, ctx.Err())
}
