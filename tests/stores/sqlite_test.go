package databases_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
)

const endsTransaction = "INSERT OR ROLLBACK INTO orders (id) VALUES (9), (9)"

func TestErrorThatEndsTheTransactionOnSQLite(t *testing.T) {
	each(t, inFile, func(t *testing.T, k kind) {
		db, _ := k.open(t)
		for _, end := range []func(tx *gorm.DB){
			func(tx *gorm.DB) { tx.Exec(endsTransaction) },
			func(tx *gorm.DB) { db.WithContext(tx.Statement.Context).Exec(endsTransaction) },
			func(tx *gorm.DB) { tx.Statement.ConnPool.ExecContext(t.Context(), endsTransaction) },
			func(tx *gorm.DB) {
				ctx, cancel := context.WithTimeout(tx.Statement.Context, time.Second)
				defer cancel()
				tx.WithContext(ctx).Exec("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) INSERT INTO orders (event) SELECT max(i) FROM n")
			},
		} {
			for _, call := range calls {
				err := call(db, "e", func(tx *gorm.DB) error {
					order("e")(tx)
					end(tx)
					order("e")(tx)
					return nil
				})
				fails(t, err, nil, "has ended it")
				if strings.Count(fmt.Sprint(err), "has ended it") > 1 {
					t.Errorf("the error repeats itself: %v", err)
				}
				holds(t, db, 0, 0)
			}
		}
		fails(t, db.Transaction(func(tx *gorm.DB) error {
			tx.Exec(endsTransaction)
			return do(tx, "e", order("e"))
		}), nil, "before the call")
		holds(t, db, 0, 0)
		ok(t, do(db, "e", order("e")))
	})
}

func TestBusyFile(t *testing.T) {
	each(t, inFile, func(t *testing.T, k kind) {
		db, dsn := k.open(t)
		other := k.connect(t, dsn+"&_busy_timeout=10&_pragma=busy_timeout(10)", idempotency.Config{Wait: -1})
		ok(t, do(db, "done", order("done")))
		finish := hold(t, db, "held")

		fails(t, do(db, "held", order("held"), idempotency.WithWait(0)), idempotency.ErrInFlight, "")
		ok(t, do(other, "done", order("done")))
		_, err := idempotency.DoBatch(other, "shop", []idempotency.Event{{ID: "done"}}, orders)
		ok(t, err)
		_, err = idempotency.DoBatch(other, "shop", events(3), orders)
		for _, err := range []error{err, do(other, "e", order("e")), calls["joined"](other, "e", order("e"))} {
			fails(t, err, nil, "one writer at a time")
			if !idempotency.Transient(err) || errors.Is(err, idempotency.ErrInFlight) {
				t.Errorf("got %v, want a transient error other than ErrInFlight", err)
			}
		}
		time.AfterFunc(100*time.Millisecond, finish)
		ok(t, do(other, "held", order("held"), idempotency.WithWait(time.Minute)))
		holds(t, db, 2, 2)
	})
}

func TestSQLiteAsPeopleOpenIt(t *testing.T) {
	each(t, inFile, func(t *testing.T, k kind) {
		for _, dsn := range []string{
			"", ":memory:", "file::memory:", ":memory:?cache=shared", "file::memory:?cache=shared", "file:shop?mode=memory", "file:/shop?vfs=memdb",
			t.TempDir() + "/shop.db", t.TempDir() + "/shop.db?_txlock=immediate",
		} {
			k.dsn = func(testing.TB) string { return dsn }
			db, _ := k.open(t)
			var all sync.WaitGroup
			for i := range 30 {
				all.Go(func() {
					if err := do(db, fmt.Sprint(i%10), order("e"), idempotency.WithWait(time.Minute)); err != nil {
						t.Errorf("%s: %v", dsn, err)
					}
				})
			}
			all.Wait()
			holds(t, db, 10, 10)
		}
	})
}

func TestNamedParametersKeepTheirNames(t *testing.T) {
	each(t, inMemory, func(t *testing.T, k kind) {
		db, _ := k.open(t)
		var difference int
		ok(t, do(db, "e", func(tx *gorm.DB) error {
			return tx.Statement.ConnPool.QueryRowContext(t.Context(), "SELECT :a - :b", sql.Named("b", 1), sql.Named("a", 3)).Scan(&difference)
		}))
		if difference != 2 {
			t.Errorf("3 - 1: got %d, want 2", difference)
		}
	})
}

func TestWrongTablesOnSQLite(t *testing.T) {
	each(t, onSQLite, func(t *testing.T, k kind) {
		for _, key := range []string{
			"source TEXT, event_id TEXT",
			"source TEXT, event_id TEXT COLLATE NOCASE, PRIMARY KEY (source, event_id)",
			"source TEXT, event_id STRING, PRIMARY KEY (source, event_id)",
			"source TEXT, event_id TEXT UNIQUE, PRIMARY KEY (source, event_id)",
		} {
			db, _ := k.open(t)
			ok(t, db.Exec(`DROP TABLE idempotency_keys; CREATE TABLE idempotency_keys (payload_digest, response_status, response_header,
				response_raw, claimed_at, completed_at, expires_at, `+key+")").Error)
			refuses(t, db, "primary key (source, event_id)")
		}
	})
}

func TestReadOnlyFile(t *testing.T) {
	each(t, inFile, func(t *testing.T, k kind) {
		db, dsn := k.open(t)
		fails(t, do(k.connect(t, dsn+"&mode=ro", idempotency.Config{}), "e", order("e")), nil, "for writing")
		holds(t, db, 0, 0)
	})
}

func TestFileWithoutJournal(t *testing.T) {
	each(t, inFile, func(t *testing.T, k kind) {
		k.dsn = file("")
		_, dsn := k.open(t)
		refuses(t, k.connect(t, dsn+"_journal_mode=OFF&_pragma=journal_mode(OFF)", idempotency.Config{}), "journal_mode OFF")
		refuses(t, k.connect(t, dsn+"_journal_mode=MEMORY&_pragma=journal_mode(MEMORY)", idempotency.Config{}), "journal_mode MEMORY")
	})
}

// Without WAL, a writer blocks readers. A blocked read does not mean that the event has no stored response.
func TestWorkBeforeIsNotRepeatedForALockedFile(t *testing.T) {
	each(t, inFile, func(t *testing.T, k kind) {
		k.dsn = file("_busy_timeout=10&_pragma=busy_timeout(10)&_txlock=exclusive")
		db, _ := k.open(t)
		ok(t, do(db, "e", order("e")))
		writer := db.Begin()
		time.AfterFunc(200*time.Millisecond, func() { writer.Rollback() })
		ok(t, do(db, "e", order("e"), idempotency.WithWait(time.Minute), idempotency.WithBefore(func(context.Context, string) error { return errUndo })))
	})
}

func TestDatabaseInMemoryOutlivesDeadlines(t *testing.T) {
	each(t, inMemory, func(t *testing.T, k kind) {
		db, _ := k.open(t)
		for i := range 2000 {
			ctx, cancel := context.WithTimeout(t.Context(), time.Duration(i)*time.Microsecond/2)
			do(db.WithContext(ctx), fmt.Sprint(i), order("e"))
			cancel()
			ok(t, do(db, fmt.Sprint(i), order("e")))
		}
		holds(t, db, 2000, 2000)
	})
}

func TestWriteThatWaitsForItsTurnLearnsOfTheEnd(t *testing.T) {
	each(t, inMemory, func(t *testing.T, k kind) {
		synctest.Test(t, func(t *testing.T) {
			db, _ := k.open(t)
			began := time.Now()
			fails(t, do(db, "e", func(*gorm.DB) error {
				go db.Transaction(func(tx *gorm.DB) error {
					order("e")(tx)
					time.Sleep(time.Second)
					return tx.Exec(endsTransaction).Error
				})
				synctest.Wait()
				return order("e")(db)
			}), nil, "has ended it")
			// Virtual time advances only while every goroutine is blocked.
			if waited := time.Since(began); waited != time.Second {
				t.Errorf("got a wait of %v, want 1s", waited)
			}
		})
	})
}

// recommended has the DSN parameters of docs/configuration.md.
var recommended = []kind{
	{name: "cgo", dialector: inFile[0].dialector, dsn: file("_journal_mode=WAL&_synchronous=FULL&_txlock=immediate")},
	{
		name:      "pure Go",
		dialector: inFile[1].dialector,
		dsn:       file("_pragma=busy_timeout(5000)&_pragma=journal_mode(WAL)&_pragma=synchronous(FULL)&_txlock=immediate"),
	},
}

func TestRecommendedSQLiteDSNsAreDurable(t *testing.T) {
	each(t, recommended, func(t *testing.T, k kind) {
		db, _ := k.open(t)
		for pragma, want := range map[string]string{"journal_mode": "wal", "synchronous": "2", "busy_timeout": "5000"} {
			var got string
			ok(t, db.Raw("PRAGMA "+pragma).Scan(&got).Error)
			if got != want {
				t.Errorf("%s is %s, want %s", pragma, got, want)
			}
		}
	})
}

func TestReadsDoNotWaitForTheSQLiteWriter(t *testing.T) {
	each(t, recommended, func(t *testing.T, k kind) {
		db, _ := k.open(t)
		ok(t, do(db, "done", order("done")))
		hold(t, db, "held")

		ok(t, idempotency.CheckSchema(t.Context(), db))
		_, err := idempotency.Lookup(t.Context(), db, "shop", "done")
		ok(t, err)
		_, err = idempotency.Replay(db, "shop", "done", nil)
		ok(t, err)
		_, err = idempotency.Replay(db, "shop", "absent", nil)
		fails(t, err, idempotency.ErrKeyNotFound, "")
		fails(t, idempotency.Forget(t.Context(), db, "shop", "held"), idempotency.ErrKeyNotFound, "")
		_, err = doctor.Inspect(t.Context(), db)
		ok(t, err)
	})
}
