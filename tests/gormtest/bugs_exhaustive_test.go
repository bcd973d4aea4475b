//go:build exhaustive

package gormtest_test

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// shopDelivery is one delivery, and what its application can use.
type shopDelivery struct {
	id string

	// db is the tool's handle. secondPool has no plugin.
	db, secondPool *gorm.DB

	// worker runs a job on a goroutine that no handler has started.
	worker func(job func() error) error

	// sendMail makes an HTTP call if the tool has a transport.
	sendMail func() error
}

// handle credits a wallet in the event's handler, after calling first.
func (d shopDelivery) handle(first func(tx *gorm.DB) error) (any, error) {
	return idempotency.Do(d.db, "s", d.id, nil, func(tx *gorm.DB) error {
		if err := first(tx); err != nil {
			return err
		}
		return atomicAdd(tx)
	})
}

// shopCode is the code under test.
type shopCode func(shopDelivery) (response any, err error)

func shopHandler(handler func(d shopDelivery, tx *gorm.DB) error) shopCode {
	return func(d shopDelivery) (any, error) {
		return d.handle(func(tx *gorm.DB) error { return handler(d, tx) })
	}
}

func insertsOnTx(d shopDelivery) (any, error) { return d.handle(insertAnOrder) }

// repeatableWrite changes a row only the first time for each event, as a status update or Inbox.Add does.
func repeatableWrite(db *gorm.DB, id string) error {
	event, err := strconv.Atoi(id)
	if err != nil {
		return err
	}
	return db.Clauses(clause.OnConflict{DoNothing: true}).Create(&fixture.Wallet{ID: 100 + event}).Error
}

// shopTools run a tool on an application, whose database is d.db.
var shopTools = map[string]func(t testing.TB, d shopDelivery, code shopCode){
	"Hammer": func(t testing.TB, d shopDelivery, code shopCode) {
		gormtest.Hammer(t, d.db, code.deliverWith(d), gormtest.WithEvents(2), gormtest.WithTimeout(fixture.LongTimeout))
	},
	"CrashPoints": func(t testing.TB, d shopDelivery, code shopCode) {
		gormtest.CrashPoints(t, d.db, code.deliverWith(d), gormtest.WithTimeout(fixture.LongTimeout))
	},
	"Record": func(t testing.TB, d shopDelivery, code shopCode) {
		recorder := gormtest.Record(t, d.db)
		d.sendMail = func() error { return callThrough(recorder) }
		_, err := code.deliverWith(d)(t.Context(), recorder.DB(), 0)
		fixture.RequireNoError(t, err)
	},
	"RequireSingleConn": func(t testing.TB, d shopDelivery, code shopCode) {
		gormtest.RequireSingleConn(t, d.db, func(db *gorm.DB) error {
			_, err := code.deliverWith(d)(t.Context(), db, 0)
			return err
		}, gormtest.WithTimeout(fixture.LongTimeout))
	},
}

func (code shopCode) deliverWith(application shopDelivery) gormtest.Deliver {
	return func(_ context.Context, db *gorm.DB, event int) (any, error) {
		d := application
		d.id = fmt.Sprint(event)
		d.db = db
		return code(d)
	}
}

// run tests the code with a tool, on a new database.
func (code shopCode) run(t *testing.T, tool string) *toolOutcome {
	t.Helper()
	dsn := testdb.Of(t).DSN(t)
	db := fixture.OpenWallets(t, fixture.DBOptions{DSN: dsn})
	secondPool, err := gorm.Open(testdb.Of(t).Dialector(dsn), &gorm.Config{Logger: db.Logger})
	fixture.RequireNoError(t, err)
	pool, err := secondPool.DB()
	fixture.RequireNoError(t, err)
	defer pool.Close()

	jobs := make(chan func())
	defer close(jobs)
	go func() {
		for job := range jobs {
			job()
		}
	}()
	worker := func(job func() error) error {
		result := make(chan error)
		jobs <- func() { result <- job() }
		return <-result
	}
	application := shopDelivery{db: db, secondPool: secondPool, worker: worker}
	return runTool(t, func(t testing.TB) { shopTools[tool](t, application, code) })
}

// plantedBug is a bug with the tools that find or miss it. "Which test finds which bug" in docs/testing.md summarizes these.
type plantedBug struct {
	wrong, correct shopCode

	// foundBy has a pattern for the failure of each tool that finds the bug.
	foundBy  map[string]string
	missedBy []string
}

func checkPlantedBugs(t *testing.T, bugs map[string]plantedBug) {
	t.Helper()
	for name, bug := range bugs {
		for tool, want := range bug.foundBy {
			t.Run(name+"/"+tool, func(t *testing.T) {
				bug.wrong.run(t, tool).assertFailure(t, want)
				bug.correct.run(t, tool).assertPassed(t)
			})
		}
		for _, tool := range bug.missedBy {
			t.Run(name+"/"+tool, func(t *testing.T) { bug.wrong.run(t, tool).assertPassed(t) })
		}
	}
}

func TestWhichToolFindsWhichBug(t *testing.T) {
	t.Parallel()
	bugs := map[string]plantedBug{
		"write outside the call": {
			wrong: func(d shopDelivery) (any, error) {
				response, err := d.handle(fixture.NoopHandler)
				return response, errors.Join(err, insertAnOrder(d.db))
			},
			correct: insertsOnTx,
			foundBy: map[string]string{"Hammer": "changed the database", "CrashPoints": "changed the database"},
		},
		"response that differs": {
			wrong: func(d shopDelivery) (any, error) {
				_, err := d.handle(fixture.NoopHandler)
				return rand.Text(), err
			},
			correct: shopHandler(func(_ shopDelivery, tx *gorm.DB) error { return idempotency.Respond(tx, 200, rand.Text()) }),
			foundBy: map[string]string{"Hammer": "different response", "CrashPoints": "different response"},
		},
		"event ID that differs": {
			wrong: func(d shopDelivery) (any, error) {
				d.id = rand.Text()
				return insertsOnTx(d)
			},
			correct: insertsOnTx,
			foundBy: map[string]string{"Hammer": "same source and event ID", "CrashPoints": "same source and event ID"},
		},
		"write after the commit": {
			wrong: shopHandler(func(d shopDelivery, tx *gorm.DB) error {
				return idempotency.OnCommit(tx.Statement.Context, func(ctx context.Context) { _ = insertAnOrder(d.db.WithContext(ctx)) })
			}),
			correct: insertsOnTx,
			foundBy: map[string]string{"CrashPoints": lostWriteFailure},
		},
		"ignored error of the call": {
			wrong: func(d shopDelivery) (any, error) {
				_, _ = insertsOnTx(d)
				return "thanks", nil
			},
			correct: insertsOnTx,
			foundBy: map[string]string{"CrashPoints": "acknowledged but not committed"},
		},
		"HTTP call": {
			wrong: shopHandler(func(d shopDelivery, _ *gorm.DB) error { return d.sendMail() }),
			correct: shopHandler(func(d shopDelivery, tx *gorm.DB) error {
				return idempotency.OnCommit(tx.Statement.Context, func(context.Context) { _ = d.sendMail() })
			}),
			foundBy: map[string]string{"Record": "GET http://mail.example/send"},
		},
		"second connection": {
			wrong: shopHandler(func(d shopDelivery, tx *gorm.DB) error {
				return readWallet(d.db.WithContext(idempotency.WithoutScope(tx.Statement.Context)))
			}),
			correct: shopHandler(func(_ shopDelivery, tx *gorm.DB) error { return readWallet(tx) }),
			foundBy: map[string]string{"RequireSingleConn": "a second connection was used"},
		},
		"repeatable write after the commit, with its error ignored": {
			wrong: func(d shopDelivery) (any, error) {
				response, err := d.handle(fixture.NoopHandler)
				if err == nil {
					_ = repeatableWrite(d.db, d.id)
				}
				return response, err
			},
			missedBy: []string{"Hammer", "CrashPoints"},
		},
		"late goroutine with tx": {
			wrong: shopHandler(func(_ shopDelivery, tx *gorm.DB) error {
				context.AfterFunc(tx.Statement.Context, func() { _ = insertAnOrder(tx) })
				return nil
			}),
			missedBy: []string{"Hammer", "CrashPoints"},
		},
		"write to a table that the delivery creates": {
			wrong: func(d shopDelivery) (any, error) {
				for _, statement := range []string{"CREATE TABLE IF NOT EXISTS visits (n integer)", "INSERT INTO visits VALUES (1)"} {
					if err := d.db.Exec(statement).Error; err != nil {
						return nil, err
					}
				}
				return d.handle(fixture.NoopHandler)
			},
			missedBy: []string{"Hammer", "CrashPoints"},
		},
		"write to a file": {
			wrong: shopHandler(func(d shopDelivery, _ *gorm.DB) error {
				return os.WriteFile(filepath.Join(t.TempDir(), d.id), nil, 0o600)
			}),
			missedBy: slices.Collect(maps.Keys(shopTools)),
		},
	}
	testdb.Each(t, func(t *testing.T) { checkPlantedBugs(t, bugs) })
}

// On SQLite, these writes wait for the handler, so the first delivery of any test fails.
func TestWhichToolFindsAWriteOnAnotherConnection(t *testing.T) {
	t.Parallel()
	const insert = "INSERT INTO orders (event) VALUES ('any')"
	const survives = "was not rolled back"
	const sideEffect = "side effect outside the transaction"
	bugs := map[string]plantedBug{
		"second pool": {
			wrong: shopHandler(func(d shopDelivery, tx *gorm.DB) error {
				return insertAnOrder(d.secondPool.WithContext(tx.Statement.Context))
			}),
			correct:  shopHandler(func(d shopDelivery, tx *gorm.DB) error { return insertAnOrder(d.db.WithContext(tx.Statement.Context)) }),
			foundBy:  map[string]string{"CrashPoints": survives},
			missedBy: []string{"Record", "RequireSingleConn"},
		},
		"repeatable write on a second pool": {
			wrong:    shopHandler(func(d shopDelivery, _ *gorm.DB) error { return repeatableWrite(d.secondPool, d.id) }),
			missedBy: slices.Collect(maps.Keys(shopTools)),
		},
		"write that bypasses GORM": {
			wrong: shopHandler(func(d shopDelivery, tx *gorm.DB) error {
				pool, err := d.db.DB()
				if err != nil {
					return err
				}
				_, err = pool.ExecContext(tx.Statement.Context, insert)
				return err
			}),
			correct: shopHandler(func(_ shopDelivery, tx *gorm.DB) error { return tx.Exec(insert).Error }),
			foundBy: map[string]string{"CrashPoints": survives, "Record": sideEffect},
		},
		"worker without the context": {
			wrong: shopHandler(func(d shopDelivery, _ *gorm.DB) error {
				return d.worker(func() error { return insertAnOrder(d.db.WithContext(context.Background())) })
			}),
			correct: shopHandler(func(d shopDelivery, tx *gorm.DB) error {
				return d.worker(func() error { return insertAnOrder(d.db.WithContext(tx.Statement.Context)) })
			}),
			foundBy: map[string]string{"CrashPoints": survives, "Record": sideEffect},
		},
	}
	testdb.Each(t, func(t *testing.T) { checkPlantedBugs(t, bugs) }, testdb.RowLocks)
}

func TestPausedHandlerShowsASharedField(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		var currentTx *gorm.DB
		withField := func(tx *gorm.DB, dependency func()) error {
			currentTx = tx
			dependency()
			return insertAnOrder(currentTx)
		}
		withContext := func(tx *gorm.DB, dependency func()) error {
			dependency()
			return insertAnOrder(db.WithContext(tx.Statement.Context))
		}
		interleave := func(store func(tx *gorm.DB, dependency func()) error) error {
			paused := make(chan struct{})
			second := make(chan error, 1)
			go func() {
				<-paused
				second <- fixture.ViaDo(db, rand.Text(), func(tx *gorm.DB) error { return store(tx, func() {}) })
			}()
			return fixture.ViaDo(db, rand.Text(), func(tx *gorm.DB) error {
				return store(tx, func() {
					close(paused)
					fixture.AssertNoError(t, <-second)
				})
			})
		}
		fixture.AssertNoError(t, interleave(withContext))
		want := idempotency.ErrRefused
		if testdb.IsContextOnly() { // The write has the context of the second handler, whose transaction has ended.
			want = sql.ErrTxDone
		}
		fixture.AssertError(t, interleave(withField), want)
	}, testdb.RowLocks)
}
