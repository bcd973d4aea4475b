package txscope

import (
	"context"
	"database/sql"
	"errors"
	"sync"
	"sync/atomic"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/verdict"
)

// watch has the failed statements of one call of Watch.
type watch struct {
	mu       sync.Mutex
	failures []watchedStatement
}

type watchedStatement struct {
	query string
	err   error
	// rows is set instead of err if the application reads the result itself, so that the statement may still fail.
	rows *sql.Rows
}

type watchKey struct{}

// runningWatches saves all other statements the search of their context.
var runningWatches atomic.Int32

// Watch calls a function that runs outside a handler's transaction, and returns its error. It overrules a final error if ctx has
// ended, or if a GORM statement with fn's context has failed temporarily.
func Watch(ctx context.Context, fn func(context.Context) error) error {
	w := new(watch)
	runningWatches.Add(1)
	defer runningWatches.Add(-1)
	err := verdict.Readable(fn(context.WithValue(ctx, watchKey{}, w)))
	if !verdict.IsFinal(err) {
		return err
	}
	return verdict.Evidence{ContextErr: ctx.Err(), Temporary: w.temporaryError()}.ReviewOutside(err)
}

// recordWatchedStatement must be called after each GORM statement.
func recordWatchedStatement(db *gorm.DB) {
	ctx := db.Statement.Context
	w := watchOf(ctx)
	if w == nil || db.DryRun {
		return
	}
	query := db.Statement.SQL.String()
	err := db.Error
	if row, isRow := db.Statement.Dest.(*sql.Row); isRow && err == nil {
		err = row.Err()
	}
	if err != nil && !errors.Is(err, gorm.ErrRecordNotFound) {
		if errors.Is(ctx.Err(), context.DeadlineExceeded) {
			err = ctx.Err()
		}
		w.add(watchedStatement{query: query, err: err})
		return
	}
	if rows, isRows := db.Statement.Dest.(*sql.Rows); isRows {
		w.add(watchedStatement{query: query, rows: rows})
	}
}

// recordWatchedCall must be called if a call of the library with ctx has failed.
func recordWatchedCall(ctx context.Context) {
	if w := watchOf(ctx); w != nil && errors.Is(ctx.Err(), context.DeadlineExceeded) {
		w.add(watchedStatement{err: ctx.Err()})
	}
}

// watchOf returns the watch of a context, which may be nil, or nil if it has none.
func watchOf(ctx context.Context) *watch {
	if ctx == nil || runningWatches.Load() == 0 {
		return nil
	}
	w, _ := ctx.Value(watchKey{}).(*watch)
	return w
}

func (w *watch) add(failed watchedStatement) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.failures = append(w.failures, failed)
}

func (w *watch) temporaryError() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, failed := range w.failures {
		err := failed.err
		if failed.rows != nil {
			err = failed.rows.Err()
		}
		if verdict.IsTemporaryOutside(err) && !sqltext.IsLockProbe(failed.query) {
			return err
		}
	}
	return nil
}
