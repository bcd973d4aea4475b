package txscope

import (
	"context"
	"database/sql"
	"errors"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/verdict"
)

// watch has the failed statements of one call of Watch that have not been retried successfully.
type watch struct {
	started time.Time

	mu       sync.Mutex
	failures []watchedStatement
}

type watchedStatement struct {
	query    string
	identity []any
	err      error
	// rows is set instead of err if the application reads the result itself, so that the statement may still fail.
	rows *sql.Rows
}

type watchKey struct{}

// runningWatches saves all other statements the search of their context.
var runningWatches atomic.Int32

// Watch calls a function that runs outside a handler's transaction, and returns its error. It overrules a final error if ctx has
// ended, or if a GORM statement with fn's context has failed temporarily, and fn has not retried it successfully.
func Watch(ctx context.Context, fn func(context.Context) error) error {
	w := &watch{started: time.Now()}
	runningWatches.Add(1)
	defer runningWatches.Add(-1)
	err := fn(context.WithValue(ctx, watchKey{}, w))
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
		w.add(watchedStatement{query: query, err: err}, db.Statement.Vars)
		return
	}
	w.forgetRetried(query, db.Statement.Vars)
	if rows, isRows := db.Statement.Dest.(*sql.Rows); isRows {
		w.add(watchedStatement{query: query, rows: rows}, db.Statement.Vars)
	}
}

// recordWatchedCall must be called if a call of the library with ctx has failed.
func recordWatchedCall(ctx context.Context) {
	if w := watchOf(ctx); w != nil && errors.Is(ctx.Err(), context.DeadlineExceeded) {
		w.add(watchedStatement{err: ctx.Err()}, nil)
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

func (w *watch) add(failed watchedStatement, args []any) {
	failed.identity = identityOf(failed.query, args, w.started)
	w.mu.Lock()
	defer w.mu.Unlock()
	w.failures = append(w.failures, failed)
}

func (w *watch) forgetRetried(query string, args []any) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.failures = slices.DeleteFunc(w.failures, func(failed watchedStatement) bool {
		return query != "" && failed.query == query && reflect.DeepEqual(failed.identity, identityOf(query, args, w.started))
	})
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
