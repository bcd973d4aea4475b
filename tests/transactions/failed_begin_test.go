package transactions

import (
	"cmp"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// Package failuresuite has these faults for every entry point, and for every result of the handler.

const beginRemedy = "use Transaction instead of Begin and Commit"

// inOwnTransaction is a store that works on a pool's handle. It ignores every error except that of Commit.
func inOwnTransaction(db *gorm.DB, write func(*gorm.DB) error) error {
	tx := db.Begin()
	_ = write(tx)
	return tx.Commit().Error
}

func saveOrder(db *gorm.DB) error { return inOwnTransaction(db, fixture.WriteOrder) }

func TestStatementAfterAFailedBeginStoresNoKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).InboxDSN(t)
		outbox, err := inbox.New(fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}), inbox.Config{})
		fixture.RequireNoError(t, err)
		statements := map[string]func(tx *gorm.DB) error{
			"Create":      writeOrderFromTest,
			"Update":      func(tx *gorm.DB) error { return tx.Model(&fixture.Order{ID: 1}).Update("event", "e").Error },
			"Delete":      func(tx *gorm.DB) error { return tx.Delete(&fixture.Order{ID: 1}).Error },
			"Exec":        func(tx *gorm.DB) error { return tx.Exec("DELETE FROM orders").Error },
			"Scan":        func(tx *gorm.DB) error { return tx.Raw("SELECT 1").Scan(new(int)).Error },
			"Find":        func(tx *gorm.DB) error { return tx.Find(new([]fixture.Order)).Error }, // A store would then find nothing to write.
			"Transaction": func(tx *gorm.DB) error { return tx.Transaction(fixture.WriteOrder) },
			"Do": func(tx *gorm.DB) error {
				_, err := idempotency.Do(tx, "s", "inner", nil, fixture.WriteOrder)
				return err
			},
			"Add": func(tx *gorm.DB) error { return outbox.Add(tx, inbox.Message{Source: "mail", ID: "e"}) },
		}
		for name, statement := range statements {
			for _, prepared := range []bool{false, true} {
				t.Run(fmt.Sprintf("%s/PrepareStmt=%t", name, prepared), func(t *testing.T) {
					logs := &fixture.LogRecorder{}
					db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, GORM: gorm.Config{Logger: logs, PrepareStmt: prepared}})
					err := fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
						fixture.AssertNoError(t, fixture.WriteOrder(tx))
						return inOwnTransaction(tx, statement)
					})
					fixture.AssertDecision(t, err, idempotency.Retry)
					fixture.AssertNoKey(t, db, "s", "e")
					fixture.AssertOrderCount(t, db, "e", 0)
					assertLastErrorLogged(t, logs, "_test.go:", beginRemedy)
					fixture.RequirePoolIdle(t, db)
				})
			}
		}
	})
}

func TestStatementAfterAFailedBeginReturnsBothErrors(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		err := fixture.ViaDo(fixture.OpenDB(t, fixture.DBOptions{}), "e", func(tx *gorm.DB) error { return fixture.WriteOrder(tx.Begin()) })
		fixture.AssertError(t, err, idempotency.ErrRefused)
		fixture.AssertError(t, err, gorm.ErrInvalidTransaction)
		if count := strings.Count(fmt.Sprint(err), beginRemedy); count != 1 {
			t.Errorf("got %v, want the remedy once", err)
		}
	})
}

func assertLastErrorLogged(t *testing.T, logs *fixture.LogRecorder, texts ...string) {
	t.Helper()
	lines := logs.LinesAt("error")
	for _, text := range texts {
		if len(lines) == 0 || !strings.Contains(lines[len(lines)-1], text) {
			t.Errorf("got the errors %q, want %q in the last", lines, text)
		}
	}
}

func TestRemediesForAFailedBeginWork(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		fixture.RequireNoError(t, fixture.ViaDo(db, "Transaction", func(tx *gorm.DB) error { return tx.Transaction(fixture.WriteOrder) }))
		fixture.RequireNoError(t, fixture.ViaDo(db, "own handle", func(tx *gorm.DB) error { return saveOrder(db.WithContext(tx.Statement.Context)) }))
		fixture.AssertOrderCount(t, db, "e", 2)
		fixture.AssertErrorsLogged(t, logs)
	})
}

func TestCallerThatContinuesAfterAnEndedJoinedCallStoresNoKey(t *testing.T) {
	t.Parallel()
	handlers := map[string]func(tx *gorm.DB) error{
		"store":         saveOrder,
		"Commit midway": func(tx *gorm.DB) error { return errors.Join(tx.Commit().Error, fixture.WriteOrder(tx)) },
		"last Commit":   func(tx *gorm.DB) error { return tx.Commit().Error },
		"ignored Commit": func(tx *gorm.DB) error {
			tx.Commit()
			return nil
		},
		"ignored Rollback": func(tx *gorm.DB) error {
			tx.Rollback()
			return nil
		},
		"Rollback before an error": func(tx *gorm.DB) error {
			tx.Rollback()
			return fixture.ErrRollback
		},
	}
	testdb.Each(t, func(t *testing.T) {
		for kind, transaction := range fixture.EnclosingTransactions {
			for name, handler := range handlers {
				t.Run(kind+"/"+name, func(t *testing.T) {
					db := fixture.OpenDB(t, fixture.DBOptions{})
					err := transaction(db, func(tx *gorm.DB) error {
						err := fixture.ViaDo(tx, "e", func(tx *gorm.DB) error { return cmp.Or(fixture.WriteOrder(tx), handler(tx)) })
						fixture.AssertDecision(t, err, idempotency.Retry)
						return fixture.InsertOrder(tx, "caller")
					})
					fixture.AssertNoKey(t, db, "s", "e")
					fixture.AssertOrderCount(t, db, "e", 0)

					if err == nil { // A handler that ends its transaction also ends its caller's.
						fixture.AssertOrderCount(t, db, "caller", 1)
					}
				})
			}
		}
	})
}

// The inner call's error must not be taken for a hook's, which would hide the enclosing handler's Begin.
func TestFailedBeginIsRejectedAfterThatOfAnInnerCall(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		carelessHandler := func(tx *gorm.DB) error {
			_ = fixture.WriteOrder(tx.Begin())
			return nil
		}
		err := fixture.ViaDo(db, "outer", func(tx *gorm.DB) error {
			fixture.AssertError(t, fixture.ViaDo(tx, "inner", carelessHandler), idempotency.ErrRefused)
			return carelessHandler(tx)
		})
		fixture.AssertError(t, err, idempotency.ErrRefused)
		fixture.AssertKeyCount(t, db, "s", 0)
	})
}

// The store's Commit would commit the enclosing transaction, which has the inner key.
func TestFailedBeginOnTheCallersHandleRollsBackItsTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for kind, transaction := range fixture.EnclosingTransactions {
			t.Run(kind, func(t *testing.T) {
				logs := &fixture.LogRecorder{}
				db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
				err := transaction(db, func(outer *gorm.DB) error {
					err := fixture.ViaDo(outer, "e", func(tx *gorm.DB) error { return saveOrder(outer.WithContext(tx.Statement.Context)) })
					fixture.AssertDecision(t, err, idempotency.Retry)
					return nil
				})
				fixture.AssertDecision(t, err, idempotency.Retry)
				fixture.AssertKeyCount(t, db, "s", 0)
				fixture.AssertErrorsLogged(t, logs, beginRemedy)
			})
		}
	})
}

func TestFailedBeginFailsOnlyItsOwnEventInABatch(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		results, _ := idempotency.DoBatch(db, "s", fixture.EventsOf("a", "b", "e", "c"), func(tx *gorm.DB, fresh []idempotency.Event) error {
			for _, event := range fresh {
				if err := fixture.InsertOrder(tx, event.ID); err != nil {
					return err
				}
				if event.ID == "e" {
					_ = saveOrder(tx)
				}
			}
			return nil
		})
		for i, want := range []idempotency.Decision{idempotency.Ack, idempotency.Ack, idempotency.Retry, idempotency.Ack} {
			fixture.AssertDecision(t, results[i].Err, want)
		}
		for id, want := range map[string]int64{"a": 1, "b": 1, "c": 1, "e": 0} {
			fixture.AssertOrderCount(t, db, id, want)
		}
		fixture.AssertNoKey(t, db, "s", "e")
	})
}

func TestCheckedBeginIsExplainedOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		for range 2 {
			err := fixture.ViaDo(db, "e", func(tx *gorm.DB) error { return tx.Begin().Error })
			if err != gorm.ErrInvalidTransaction { //nolint:errorlint // The call must not wrap it.
				t.Errorf("got %v, want the error of Begin", err)
			}
		}
		fixture.AssertWarnings(t, logs, beginRemedy)
	})
}

func TestFallbackToTxAfterAFailedBeginCommits(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			own := tx.Begin()
			if errors.Is(own.Error, gorm.ErrInvalidTransaction) {
				return fixture.WriteOrder(tx)
			}
			return errors.Join(fixture.WriteOrder(own), own.Commit().Error)
		}))
		fixture.AssertOrderCount(t, db, "e", 1)
		fixture.AssertErrorsLogged(t, logs)
		fixture.AssertWarnings(t, logs)
	})
}

// transfer has two associations. GORM saves the second although the first has failed, and passes it the error.
type transfer struct {
	ID    uint
	Legs  []transferLeg
	Notes []transferNote
}

type transferLeg struct {
	ID         uint
	TransferID uint
}

// BeforeCreate uses GORM's error in its financial sense.
func (*transferLeg) BeforeCreate(*gorm.DB) error { return gorm.ErrInvalidTransaction }

type transferNote struct {
	ID         uint
	TransferID uint
}

func TestHookThatReturnsErrInvalidTransactionIsNoFailedBegin(t *testing.T) {
	t.Parallel()
	writes := map[string]func(tx *gorm.DB) error{
		"model": func(tx *gorm.DB) error { return tx.Create(&transferLeg{}).Error },
		"association": func(tx *gorm.DB) error {
			return tx.Create(&transfer{Legs: []transferLeg{{}}, Notes: []transferNote{{}}}).Error
		},
		"chain": func(tx *gorm.DB) error { return tx.Create(&transferLeg{}).Find(new([]transferLeg)).Error },
	}
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		fixture.RequireNoError(t, db.AutoMigrate(&transfer{}, &transferLeg{}, &transferNote{}))
		for name, write := range writes {
			fixture.RequireNoError(t, enter(db, name, func(tx *gorm.DB) error {
				fixture.AssertError(t, write(tx), gorm.ErrInvalidTransaction)
				return fixture.InsertOrder(tx, name)
			}))
			fixture.AssertOrderCount(t, db, name, 1)
			fixture.RequireFailure(t, enter(db, name+" returned", write), gorm.ErrInvalidTransaction)
		}
		if lines := logs.LinesAt("warn", "error"); strings.Contains(fmt.Sprint(lines), "Begin") {
			t.Errorf("got %q, want no advice about Begin", lines)
		}
	})
}

// The callback does not check for an earlier error, so its statement inherits the hook's.
func TestHookErrorThatReachesAnAuditCallbackIsNoFailedBegin(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, db.Callback().Create().After("gorm:after_create").Register("audit", func(db *gorm.DB) {
			db.Session(&gorm.Session{NewDB: true}).Exec("INSERT INTO orders (event) VALUES ('audit')")
		}))
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			fixture.AssertError(t, tx.Create(&transferLeg{}).Error, gorm.ErrInvalidTransaction)
			return fixture.WriteOrder(tx)
		}))
		fixture.AssertOrderCount(t, db, "e", 1)
	})
}

// gorm.io/gen takes only the connection from the result of Begin, so its statements run, and only its Commit is noticed.
func TestCommitAfterAnUnnoticedBeginLogsTheRemedy(t *testing.T) {
	t.Parallel()
	fixture.EachOf(t, []string{"Do", "joined", "nested", "DoBatch"}, func(t *testing.T, enter fixture.EntryPoint) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		err := enter(db, "e", func(tx *gorm.DB) error {
			return inOwnTransaction(tx, func(*gorm.DB) error { return fixture.WriteOrder(tx) })
		})
		if err == nil {
			t.Error("the call succeeded")
		}
		assertLastErrorLogged(t, logs, beginRemedy)
	})
}

func TestHandlersConnPoolIsASQLTx(t *testing.T) {
	t.Parallel()
	fixture.EachOf(t, []string{"Do", "joined", "nested", "DoBatch", "Handler"}, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			_, err := tx.Statement.ConnPool.(*sql.Tx).Exec("INSERT INTO orders (event) VALUES ('e')")
			return err
		}))
		fixture.AssertOrderCount(t, db, "e", 1)
	})
}

func TestFailedBeginOutsideAHandlerIsLeftAlone(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			fixture.RequireNoError(t, fixture.ViaDo(tx, "e", fixture.WriteOrder))
			if err := fixture.WriteOrder(tx.Begin()); err != gorm.ErrInvalidTransaction { //nolint:errorlint // The plugin must not wrap it.
				t.Errorf("got %v, want GORM's error", err)
			}
			return nil
		}))
		fixture.AssertOrderCount(t, db, "e", 1)
	})
}
