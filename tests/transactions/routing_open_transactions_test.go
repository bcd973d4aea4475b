package transactions

import (
	"database/sql"
	"errors"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// readBesideTransaction returns the result of a query that a handler sends while another goroutine's store has sent a change, which
// it then rolls back.
func readBesideTransaction(t *testing.T, store, reader *gorm.DB, change, query string) (result string) {
	t.Helper()
	changed := make(chan struct{})
	ended := make(chan error)
	go func() {
		ended <- store.Transaction(func(own *gorm.DB) error {
			fixture.AssertNoError(t, own.Exec(change).Error)
			close(changed)
			time.Sleep(100 * time.Millisecond) // A read that does not wait runs meanwhile.
			return fixture.ErrRollback
		})
	}()
	<-changed
	fixture.AssertNoError(t, reader.Raw(query).Scan(&result).Error)
	fixture.AssertError(t, <-ended, fixture.ErrRollback)
	return result
}

func TestReadDoesNotSeeTheRowsOfAnotherGoroutinesTransaction(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			store := db.WithContext(tx.Statement.Context)
			count := func(reader *gorm.DB) error {
				if got := readBesideTransaction(t, store, reader, insertOrderSQL, "SELECT count(*) FROM orders"); got != "0" {
					t.Errorf("got %s orders, want 0", got)
				}
				return nil
			}
			return errors.Join(count(tx), count(store))
		}))
	})
}

func TestReadDoesNotSeeTheSettingsOfAnotherGoroutinesTransaction(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		const date = "SELECT timestamptz '2027-01-01 20:00+00'::text"
		want := fixture.QueryValue[string](t, db, date)
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			store := db.WithContext(tx.Statement.Context)
			if got := readBesideTransaction(t, store, store, "SET LOCAL TIME ZONE 'Pacific/Chatham'", date); got != want {
				t.Errorf("got %s, want %s", got, want)
			}
			return nil
		}))
	}, testdb.PostgreSQL)
}

// Each transaction stays open until all of them have read. Above READ COMMITTED and on SQLite, those of stores that may write
// are serialized, so only one of them is not read-only.
func TestReadsDoNotWaitForATransactionThatHasOnlyRead(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1})
		const readers = 4
		var allHaveRead sync.WaitGroup
		allHaveRead.Add(readers)
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			store := db.WithContext(tx.Statement.Context)
			return fixture.RunConcurrently(readers, func(i int) error {
				return store.Transaction(func(own *gorm.DB) error {
					err := own.Find(&[]fixture.Order{}).Error
					allHaveRead.Done()
					allHaveRead.Wait()
					return errors.Join(err, store.Find(&[]fixture.Order{}).Error)
				}, &sql.TxOptions{ReadOnly: i > 0})
			})
		}))
	})
}
