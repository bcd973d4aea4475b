package stores_test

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
	forEachBackend(t, sqliteFileBackends, func(t *testing.T, b backend) {
		db, _ := b.open(t)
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
			for _, call := range callModes {
				err := call(db, "e", func(tx *gorm.DB) error {
					createOrder("e")(tx)
					end(tx)
					createOrder("e")(tx)
					return nil
				})
				assertError(t, err, nil, "the database rolled it back")
				if strings.Count(fmt.Sprint(err), "the database rolled it back") > 1 {
					t.Errorf("the error repeats itself: %v", err)
				}
				assertCounts(t, db, 0, 0)
			}
		}
		assertError(t, db.Transaction(func(tx *gorm.DB) error {
			tx.Exec(endsTransaction)
			return do(tx, "e", createOrder("e"))
		}), nil, "before this call")
		assertCounts(t, db, 0, 0)
		requireNoError(t, do(db, "e", createOrder("e")))
	})
}

func TestBusyFile(t *testing.T) {
	forEachBackend(t, sqliteFileBackends, func(t *testing.T, b backend) {
		db, dsn := b.open(t)
		other := b.connect(t, dsn+"&_busy_timeout=10&_pragma=busy_timeout(10)", idempotency.Config{Wait: -1})
		requireNoError(t, do(db, "done", createOrder("done")))
		finish := holdInFlight(t, db, "held")

		assertError(t, do(db, "held", createOrder("held"), idempotency.WithWait(0)), idempotency.ErrInFlight, "")
		requireNoError(t, do(other, "done", createOrder("done")))
		_, err := idempotency.DoBatch(other, "shop", []idempotency.Event{{ID: "done"}}, createOrders)
		requireNoError(t, err)
		_, err = idempotency.DoBatch(other, "shop", newEvents(3), createOrders)
		for _, err := range []error{err, do(other, "e", createOrder("e")), callModes["joined"](other, "e", createOrder("e"))} {
			assertError(t, err, nil, "one writer at a time")
			if !idempotency.Transient(err) || errors.Is(err, idempotency.ErrInFlight) {
				t.Errorf("got %v, want a transient error other than ErrInFlight", err)
			}
		}
		time.AfterFunc(100*time.Millisecond, finish)
		requireNoError(t, do(other, "held", createOrder("held"), idempotency.WithWait(time.Minute)))
		assertCounts(t, db, 2, 2)
	})
}

func TestCommonSQLiteDSNs(t *testing.T) {
	forEachBackend(t, sqliteFileBackends, func(t *testing.T, b backend) {
		for _, dsn := range []string{
			"", ":memory:", "file::memory:", ":memory:?cache=shared", "file::memory:?cache=shared", "file:shop?mode=memory", "file:/shop?vfs=memdb",
			t.TempDir() + "/shop.db", t.TempDir() + "/shop.db?_txlock=immediate",
		} {
			b.dsn = func(testing.TB) string { return dsn }
			db, _ := b.open(t)
			var all sync.WaitGroup
			for i := range 30 {
				all.Go(func() {
					if err := do(db, fmt.Sprint(i%10), createOrder("e"), idempotency.WithWait(time.Minute)); err != nil {
						t.Errorf("%s: %v", dsn, err)
					}
				})
			}
			all.Wait()
			assertCounts(t, db, 10, 10)
		}
	})
}

func TestNamedParametersKeepTheirNames(t *testing.T) {
	forEachBackend(t, sqliteMemoryBackends, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		var difference int
		requireNoError(t, do(db, "e", func(tx *gorm.DB) error {
			return tx.Statement.ConnPool.QueryRowContext(t.Context(), "SELECT :a - :b", sql.Named("b", 1), sql.Named("a", 3)).Scan(&difference)
		}))
		if difference != 2 {
			t.Errorf("3 - 1: got %d, want 2", difference)
		}
	})
}

func TestInvalidSchemaOnSQLite(t *testing.T) {
	forEachBackend(t, sqliteBackends, func(t *testing.T, b backend) {
		for _, key := range []string{
			"source TEXT, event_id TEXT",
			"source TEXT, event_id TEXT COLLATE NOCASE, PRIMARY KEY (source, event_id)",
			"source TEXT, event_id STRING, PRIMARY KEY (source, event_id)",
			"source TEXT, event_id TEXT UNIQUE, PRIMARY KEY (source, event_id)",
		} {
			db, _ := b.open(t)
			requireNoError(t, db.Exec(`DROP TABLE idempotency_keys; CREATE TABLE idempotency_keys (payload_digest, response_status, response_header,
				response_raw, claimed_at, completed_at, expires_at, `+key+")").Error)
			assertSchemaRejected(t, db, "primary key (source, event_id)")
		}
	})
}

func TestReadOnlyFile(t *testing.T) {
	forEachBackend(t, sqliteFileBackends, func(t *testing.T, b backend) {
		db, dsn := b.open(t)
		assertError(t, do(b.connect(t, dsn+"&mode=ro", idempotency.Config{}), "e", createOrder("e")), nil, "writable primary")
		assertCounts(t, db, 0, 0)
	})
}

func TestFileWithoutJournal(t *testing.T) {
	forEachBackend(t, sqliteFileBackends, func(t *testing.T, b backend) {
		b.dsn = fileDSN("")
		_, dsn := b.open(t)
		assertSchemaRejected(t, b.connect(t, dsn+"_journal_mode=OFF&_pragma=journal_mode(OFF)", idempotency.Config{}), "journal_mode OFF")
		assertSchemaRejected(t, b.connect(t, dsn+"_journal_mode=MEMORY&_pragma=journal_mode(MEMORY)", idempotency.Config{}), "journal_mode MEMORY")
	})
}

// Without WAL, a writer blocks readers. A blocked read does not mean that the event has no stored response.
func TestWithBeforeIsNotRepeatedForALockedFile(t *testing.T) {
	forEachBackend(t, sqliteFileBackends, func(t *testing.T, b backend) {
		b.dsn = fileDSN("_busy_timeout=10&_pragma=busy_timeout(10)&_txlock=exclusive")
		db, _ := b.open(t)
		requireNoError(t, do(db, "e", createOrder("e")))
		writer := db.Begin()
		time.AfterFunc(200*time.Millisecond, func() { writer.Rollback() })
		requireNoError(t, do(db, "e", createOrder("e"), idempotency.WithWait(time.Minute), idempotency.WithBefore(func(context.Context, string) error { return errHandler })))
	})
}

func TestDatabaseInMemoryOutlivesDeadlines(t *testing.T) {
	forEachBackend(t, sqliteMemoryBackends, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		for i := range 2000 {
			ctx, cancel := context.WithTimeout(t.Context(), time.Duration(i)*time.Microsecond/2)
			do(db.WithContext(ctx), fmt.Sprint(i), createOrder("e"))
			cancel()
			requireNoError(t, do(db, fmt.Sprint(i), createOrder("e")))
		}
		assertCounts(t, db, 2000, 2000)
	})
}

func TestQueuedWriteFailsWhenTheTransactionEnds(t *testing.T) {
	forEachBackend(t, sqliteMemoryBackends, func(t *testing.T, b backend) {
		synctest.Test(t, func(t *testing.T) {
			db, _ := b.open(t)
			began := time.Now()
			assertError(t, do(db, "e", func(handlerTx *gorm.DB) error {
				go db.WithContext(handlerTx.Statement.Context).Transaction(func(tx *gorm.DB) error {
					createOrder("e")(tx)
					time.Sleep(time.Second)
					return tx.Exec(endsTransaction).Error
				})
				synctest.Wait()
				return createOrder("e")(db)
			}), nil, "the database rolled it back")
			// Virtual time advances only while every goroutine is blocked.
			if waited := time.Since(began); waited != time.Second {
				t.Errorf("got a wait of %v, want 1s", waited)
			}
		})
	})
}

// recommended has the DSN parameters of docs/reference/databases.md.
var recommended = []backend{
	{name: "cgo", dialector: sqliteFileBackends[0].dialector, dsn: fileDSN("_journal_mode=WAL&_synchronous=FULL&_txlock=immediate")},
	{
		name:      "pure Go",
		dialector: sqliteFileBackends[1].dialector,
		dsn:       fileDSN("_pragma=busy_timeout(5000)&_pragma=journal_mode(WAL)&_pragma=synchronous(FULL)&_txlock=immediate"),
	},
}

func TestRecommendedSQLiteDSNsAreDurable(t *testing.T) {
	forEachBackend(t, recommended, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		for pragma, want := range map[string]string{"journal_mode": "wal", "synchronous": "2", "busy_timeout": "5000"} {
			var got string
			requireNoError(t, db.Raw("PRAGMA "+pragma).Scan(&got).Error)
			if got != want {
				t.Errorf("%s is %s, want %s", pragma, got, want)
			}
		}
	})
}

func TestReadsDoNotWaitForTheSQLiteWriter(t *testing.T) {
	forEachBackend(t, recommended, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		requireNoError(t, do(db, "done", createOrder("done")))
		holdInFlight(t, db, "held")

		requireNoError(t, idempotency.CheckSchema(t.Context(), db))
		_, err := idempotency.Lookup(t.Context(), db, "shop", "done")
		requireNoError(t, err)
		_, err = idempotency.Replay(db, "shop", "done", nil)
		requireNoError(t, err)
		_, err = idempotency.Replay(db, "shop", "absent", nil)
		assertError(t, err, idempotency.ErrKeyNotFound, "")
		assertError(t, idempotency.Forget(t.Context(), db, "shop", "held"), idempotency.ErrKeyNotFound, "")
		_, err = doctor.Inspect(t.Context(), db)
		requireNoError(t, err)
	})
}
