package txpool

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

const (
	shortestEndPoll = 200 * time.Microsecond
	longestEndPoll  = 20 * time.Millisecond

	// longestCommit bounds the wait after Commit or Rollback was called. If the connection breaks at that point,
	// database/sql does not close the transaction's statements.
	longestCommit = 30 * time.Second
)

// AfterEnd calls fn on another goroutine once the application has committed or rolled back a transaction that it began.
//
// database/sql has no hook for this, and sql.ErrTxDone appears before COMMIT is sent. But it closes a transaction's
// prepared statements after the server has responded. AfterEnd prepares one and polls its state, without running it.
func (t *Transaction) AfterEnd(fn func()) error {
	tx, standard := t.Conn.(*sql.Tx)
	if !standard {
		return store.Unsupported(fmt.Sprintf("waiting for the end of a transaction of type %T", t.Conn))
	}
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	if err := t.take(ctx); err != nil {
		return err
	}
	defer t.give()
	// The text is unique because pgx names a statement after it, and a proxy may share the server's session.
	sentinel, err := tx.PrepareContext(ctx, "SELECT 1 /* idempotency "+rand.Text()+" */") //nolint:gosec // The text contains no input.
	if err != nil {
		return err
	}
	go func() {
		waitForEnd(tx, sentinel)
		fn()
	}()
	return nil
}

func waitForEnd(tx *sql.Tx, sentinel *sql.Stmt) {
	lastOpen := time.Now()
	for pause := shortestEndPoll; !isClosed(sentinel); pause = min(pause+pause/4, longestEndPoll) {
		if !isEnding(tx) {
			lastOpen = time.Now()
		}
		if time.Since(lastOpen) > longestCommit {
			return
		}
		time.Sleep(pause)
	}
}

// isClosed sends nothing: an open statement returns the error of the cancelled context.
func isClosed(statement *sql.Stmt) bool {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	_, err := statement.ExecContext(ctx)
	return !errors.Is(err, context.Canceled)
}

// isEnding reports whether Commit or Rollback was called. It sends nothing: an open transaction rejects a statement
// that belongs to no database.
func isEnding(tx *sql.Tx) bool {
	return errors.Is(tx.StmtContext(context.Background(), new(sql.Stmt)).Close(), sql.ErrTxDone) //nolint:sqlclosecheck // Close is the probe.
}
