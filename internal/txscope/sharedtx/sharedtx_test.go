package sharedtx

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gorm.io/gorm"
)

// connection is one whose statements a function answers.
type connection struct {
	gorm.ConnPool

	answer func(query string) error
}

func (c connection) ExecContext(_ context.Context, query string, _ ...any) (sql.Result, error) {
	return driver.RowsAffected(1), c.answer(query)
}

// A goroutine may be on its way to BEGIN when its handler returns. COMMIT would tear that transaction apart.
func TestNothingBeginsOnceTheHandlerHasReturned(t *testing.T) {
	t.Parallel()
	tx := &Transaction{}
	db := tx.Root().DB()
	defer db.Close()
	if err := tx.Root().End(); err != nil {
		t.Fatal(err)
	}
	if _, err := db.Begin(); !errors.Is(err, errEnded) {
		t.Errorf("error %v, want %v", err, errEnded)
	}
}

// Another plugin may have wrapped the handler's tx: then the statements of tx do not take turns with those of other
// handles. If one of these fails, the way back to its savepoint may undo what tx has just written.
func TestWriteThatIsUndoneWithAnotherIsNoticed(t *testing.T) {
	t.Parallel()
	tx := &Transaction{Dialect: postgres{}}
	tx.Conn = connection{answer: func(query string) error {
		if query != "INSERT" {
			return nil
		}
		tx.BeginDirect(true)
		tx.EndDirect(true, nil)
		return errRefused
	}}
	db := (&Subtx{t: tx, parent: tx.Root()}).DB()
	defer db.Close()
	if _, err := db.Exec("INSERT"); !errors.Is(err, errRefused) || tx.RollbackCause() == nil {
		t.Errorf("error %v, and the transaction may be committed", err)
	}
}

// Two goroutines that wait for each other are told so, and the handler's transaction is not kept. Whoever waits in a
// long line is not stuck.
func TestWriteWhoseTurnDoesNotCome(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		lasts time.Duration // each of three transactions before the write
		stuck bool
	}{"long line": {9 * time.Second, false}, "stuck": {11 * time.Second, true}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				tx := &Transaction{Dialect: postgres{}, Conn: connection{answer: func(string) error { return nil }}}
				db := tx.Root().DB()
				defer db.Close()
				all := make(chan error, 3)
				for range cap(all) {
					go func() {
						inner, err := db.Begin()
						if err != nil {
							all <- err
							return
						}
						_, err = inner.Exec(`UPDATE "stock" SET pieces = 1`)
						time.Sleep(c.lasts)
						all <- errors.Join(err, inner.Commit())
					}()
				}
				synctest.Wait()
				_, err := db.Exec("UPDATE state")
				stuck := errors.As(err, new(waitTimeoutError))
				if stuck != c.stuck || stuck && !strings.Contains(err.Error(), "stock") || (tx.RollbackCause() != nil) != c.stuck {
					t.Errorf("error %v, and lost is %v", err, tx.RollbackCause())
				}
				for range cap(all) {
					if err := <-all; err != nil && !c.stuck {
						t.Error(err)
					}
				}
			})
		})
	}
}

// A write that gives up does not keep the others from their turn.
func TestWriteThatGivesUpItsTurn(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tx := &Transaction{Dialect: postgres{}, Conn: connection{answer: func(string) error { return nil }}}
		db := tx.Root().DB()
		defer db.Close()
		go func() {
			inner, _ := db.Begin()
			_, _ = inner.Exec("UPDATE stock")
			time.Sleep(2 * time.Second)
			_ = inner.Commit()
		}()
		synctest.Wait()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		errs := make(chan error)
		go func() { _, err := db.ExecContext(ctx, "UPDATE first"); errs <- err }()
		synctest.Wait()
		go func() { _, err := db.Exec("UPDATE second"); errs <- err }()
		if err := <-errs; !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("error %v", err)
		}
		if err := <-errs; err != nil || len(tx.waiters) > 0 {
			t.Errorf("error %v, and %d still wait", err, len(tx.waiters))
		}
	})
}
