package transactions

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// streamedQueries may write, and return one row for each of the numbers 1 to 5. The rows are wide, because a small
// result is not streamed.
type streamedQueries struct {
	// succeeding writes five orders of the event "streamed".
	succeeding string
	// failing fails at its third row. By then it has written two such orders, except on SQLite, whose writes always
	// precede the first row.
	failing string
}

func openWithStreamedQueries(t *testing.T) (*gorm.DB, streamedQueries) {
	t.Helper()
	// After a cancelled query, the server holds the key until it notices that the connection is closed.
	db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Wait: fixture.LongTimeout}})
	fixture.MustExec(t, db, "CREATE TABLE numbers (n int)")
	fixture.MustExec(t, db, "INSERT INTO numbers VALUES (1), (2), (3), (4), (5)")
	if testdb.Of(t).Has(testdb.SQLite) {
		return db, streamedQueries{
			succeeding: "INSERT INTO orders (event) SELECT 'streamed' FROM numbers RETURNING id, zeroblob(70000)",
			failing:    "SELECT abs(-9223372036854775805 - n) + changes() * 0, zeroblob(70000) FROM numbers",
		}
	}
	const body = "BEGIN IF n = bad THEN %s; END IF; INSERT INTO orders (event) VALUES ('streamed'); RETURN n; END"
	fixture.MustExec(t, db, fmt.Sprintf(fixture.PerDatabase[string]{
		Postgres: "CREATE FUNCTION place(n int, bad int) RETURNS int LANGUAGE plpgsql AS $$ " + body + " $$",
		MySQL:    "CREATE FUNCTION place(n int, bad int) RETURNS int DETERMINISTIC " + body,
	}.Of(t), fixture.RaiseStatement(t, fixture.PerDatabase[string]{Postgres: "P0001", MySQL: "1644"}.Of(t))))
	return db, streamedQueries{
		succeeding: "SELECT place(n, 0), repeat('x', 70000) FROM numbers",
		failing:    "SELECT place(n, 3), repeat('x', 70000) FROM numbers",
	}
}

// rowReaders are the ways in which a handler consumes rows. Each returns the error that the handler would see.
var rowReaders = map[string]func(db *gorm.DB, rows *sql.Rows) error{
	"all rows": func(_ *gorm.DB, rows *sql.Rows) error {
		for rows.Next() {
		}
		return rows.Err()
	},
	"first row": func(_ *gorm.DB, rows *sql.Rows) error {
		rows.Next()
		return rows.Close()
	},
	"no row": func(_ *gorm.DB, rows *sql.Rows) error { return rows.Close() },
	"statements in the loop": func(db *gorm.DB, rows *sql.Rows) error {
		for rows.Next() {
			_ = fixture.InsertOrder(db, "loop")
		}
		return rows.Err()
	},
	"statement before Close": func(db *gorm.DB, rows *sql.Rows) error {
		_ = fixture.InsertOrder(db, "loop")
		return rows.Close()
	},
}

// openRows leaves it to the caller whether the rows are closed.
func openRows(t *testing.T, db *gorm.DB, query string) *sql.Rows {
	t.Helper()
	rows, err := db.Raw(query).Rows()
	fixture.RequireNoError(t, err)
	return rows
}

func TestStreamedWriteIsAppliedHoweverItsRowsAreRead(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, queries := openWithStreamedQueries(t)
		var want int64
		for handleName, handle := range handlerHandles() {
			for name, read := range rowReaders {
				fixture.RequireNoError(t, fixture.ViaDo(db, handleName+name, func(tx *gorm.DB) error {
					db := fixture.GlobalHandle(db, tx)
					err := read(db, openRows(t, handle(db, tx), queries.succeeding))
					_ = db.Exec(fixture.DuplicateInsert).Error // Its rollback must not reach the write.
					return err
				}))
				want += 5
				fixture.AssertOrderCount(t, db, "streamed", want)
			}
			fixture.RequireNoError(t, fixture.ViaDo(db, handleName+"left open", func(tx *gorm.DB) error {
				openRows(t, handle(db, tx), queries.succeeding)
				return nil
			}))
			want += 5
			fixture.AssertOrderCount(t, db, "streamed", want)
		}
		fixture.RequirePoolIdle(t, db)
	})
}

// The rows before the failure can only arrive if the result is streamed.
func TestRowsOfAWriteAreStreamed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, queries := openWithStreamedQueries(t)
		for name, handle := range handlerHandles() {
			fixture.RequireError(t, fixture.ViaDo(db, name, func(tx *gorm.DB) error {
				rows := openRows(t, handle(db, tx), queries.failing)
				count := 0
				for rows.Next() {
					count++
				}
				if count != 2 || rows.Err() == nil {
					t.Errorf("%s: got %d rows and the error %v, want 2 rows and an error", name, count, rows.Err())
				}
				return fixture.ErrRollback
			}), fixture.ErrRollback)
		}
	})
}

func TestFailedStreamedWriteRollsBackOnlyItself(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, read := range rowReaders {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				db, queries := openWithStreamedQueries(t)
				fail := func(handle *gorm.DB) error {
					err := read(handle, openRows(t, handle, queries.failing))
					if err == nil {
						t.Error("the query succeeded, want an error")
					}
					return err
				}
				fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
					fixture.RequireNoError(t, errors.Join(fixture.WriteOrder(tx), fixture.WriteOrder(db)))
					if readsAllRows := name == "all rows" || name == "statements in the loop"; readsAllRows {
						_ = fail(db)
					}
					_ = db.Transaction(fail)
					_ = tx.Transaction(fail)
					_ = fixture.ViaDo(tx, "inner", fail)
					return errors.Join(fixture.WriteOrder(tx), fixture.WriteOrder(db))
				}))
				fixture.AssertOrderCount(t, db, "e", 4)
				fixture.AssertOrderCount(t, db, "streamed", 0)
			})
		}
	}, testdb.GoroutineFallback)
}

func TestRollbackRemovesAStreamedWrite(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, queries := openWithStreamedQueries(t)
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			for _, query := range []string{queries.succeeding, queries.failing} {
				leaveOpen := func(tx *gorm.DB) error {
					openRows(t, tx, query)
					return fixture.ErrRollback
				}
				fixture.RequireError(t, db.Transaction(leaveOpen), fixture.ErrRollback)
				fixture.RequireError(t, tx.Transaction(leaveOpen), fixture.ErrRollback)
				fixture.RequireError(t, fixture.ViaDo(tx, "inner", leaveOpen), fixture.ErrRollback)
			}
			return fixture.WriteOrder(db)
		}))
		fixture.AssertOrderCount(t, db, "e", 1)
		fixture.AssertOrderCount(t, db, "streamed", 0)
	}, testdb.GoroutineFallback)
}

// Rows returned no error, so the handler believes that it has written.
func TestUnseenFailureOfAStreamedWriteRollsBack(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, read := range map[string]func(*sql.Rows){
			"left open": func(*sql.Rows) {},
			"deferred Close": func(rows *sql.Rows) {
				defer rows.Close()
				rows.Next()
				fixture.AssertNoError(t, rows.Err())
			},
		} {
			db, queries := openWithStreamedQueries(t)
			err := fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
				fixture.RequireNoError(t, fixture.WriteOrder(tx))
				read(openRows(t, fixture.GlobalHandle(db, tx), queries.failing))
				return nil
			})
			if !strings.Contains(fmt.Sprint(err), "read all rows and check rows.Err") {
				t.Errorf("%s: got error %v, want one that asks to read the rows", name, err)
			}
			fixture.RequireRolledBack(t, db, err)
		}
	})
}

func TestCancelledRowsDoNotLoseAWrite(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, queries := openWithStreamedQueries(t)
		// Five rows could be read to their end before the cancellation takes effect.
		fixture.MustExec(t, db, "INSERT INTO numbers SELECT a.n * 100 + b.n * 10 + c.n FROM numbers a, numbers b, numbers c")
		err := fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			ctx, cancel := context.WithCancel(tx.Statement.Context)
			rows := openRows(t, db.WithContext(ctx), queries.succeeding)
			cancel()
			fixture.Eventually(t, "database/sql closes the rows", func() bool {
				_, err := rows.Columns()
				return err != nil
			})
			return nil
		})
		if err == nil { // The last row was read before the driver noticed the cancellation.
			fixture.AssertOrderCount(t, db, "streamed", 130)
			return
		}
		if !strings.Contains(err.Error(), "close the rows before their context ends") {
			t.Errorf("got %v, want an error that names the fix", err)
		}
		fixture.RequireRolledBack(t, db, err)
		fixture.AssertOrderCount(t, db, "streamed", 0)
	})
}

// A SELECT cannot write on SQLite, whichever functions it calls.
func TestCancelledRowsOfASQLiteReadCommit(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			ctx, cancel := context.WithCancel(tx.Statement.Context)
			const endless = "WITH RECURSIVE r AS (SELECT 1 UNION ALL SELECT 1 FROM r) SELECT changes() FROM r"
			rows := openRows(t, db.WithContext(ctx), endless)
			cancel()
			_ = rows.Close()
			return fixture.WriteOrder(tx)
		}))
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.SQLite)
}

func TestLockTimeoutInStreamedRowsFailsTheDelivery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, name := range []string{"all rows", "statements in the loop"} {
			read := rowReaders[name]
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				db, commit := openWithLockTimeout(t)
				lockAll := func() error { // The second row is locked.
					return read(db, openRows(t, db, "SELECT id, repeat('x', 70000) FROM wallets ORDER BY id DESC FOR UPDATE"))
				}
				err := fixture.ViaDo(db, "e", func(*gorm.DB) error {
					_ = lockAll()
					return nil
				})
				if !idempotency.Transient(err) {
					t.Fatalf("got %v, want a transient error", err)
				}
				commit()
				fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(*gorm.DB) error { return lockAll() }))
			})
		}
	}, testdb.RowLocks, testdb.GoroutineFallback)
}

// On PostgreSQL, the connection of the handler's tx is not serialized with other handles.
func TestFailedStreamedWriteIsRolledBackByClose(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, queries := openWithStreamedQueries(t)
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			_ = rowReaders["all rows"](db, openRows(t, db, queries.failing))
			_, err := tx.Statement.ConnPool.ExecContext(t.Context(), "INSERT INTO orders (event) VALUES ('e')")
			return err
		}))
		fixture.AssertOrderCount(t, db, "e", 1)
	})
}

func TestScanErrorNamesItsColumn(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, dest := range map[string]any{"number": new(int), "Scanner": new(sql.NullInt64), "slice": new([]int)} {
			scan := func(db *gorm.DB) error {
				return db.Raw("SELECT 1 AS a, 'x' AS b, 3 AS c").Row().Scan(new(int), dest, new(int))
			}
			want := scan(db)
			got := fixture.ViaDo(db, name, scan)
			if want == nil || got == nil || got.Error() != want.Error() {
				t.Errorf("%s: got %v in a handler, and %v outside", name, got, want)
			}
		}
	})
}

// quoted is a scalar with a conversion that only pgx knows.
type quoted string

func (q *quoted) ScanBytes(value []byte) error {
	*q = quoted("'" + string(value) + "'")
	return nil
}

func TestPgxScansItsOwnDestinationsInAHandler(t *testing.T) {
	t.Parallel()
	db := fixture.OpenDB(t, fixture.DBOptions{})
	var numbers []int
	var text quoted
	var object map[string]int
	fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
		return tx.Raw(`SELECT ARRAY[1, 2], 'x'::bytea, '{"a": 3}'::jsonb`).Row().Scan(&numbers, &text, &object)
	}))
	if got := fmt.Sprint(numbers, text, object); got != "[1 2]'x'map[a:3]" {
		t.Errorf("scanned %s", got)
	}
}

func TestRawBytesSurviveAStatementInTheLoop(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, errors.Join(fixture.InsertOrder(db, "first"), fixture.InsertOrder(db, "other")))
		var events []string
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			rows, err := tx.Model(&fixture.Order{}).Select("event").Order("id").Clauses(fixture.ForUpdate).Rows()
			fixture.RequireNoError(t, err)
			defer rows.Close()
			for rows.Next() {
				var event sql.RawBytes
				fixture.RequireNoError(t, rows.Scan(&event))
				fixture.RequireNoError(t, db.Exec("SELECT 1").Error)
				events = append(events, string(event))
			}
			return rows.Err()
		}))
		if got := strings.Join(events, " "); got != "first other" {
			t.Errorf("got the events %q, want first and other", got)
		}
	})
}

// A statement on a wrapped connection cannot be moved to the driver that buffers open rows.
func TestWrappedStatementRunsWhileRowsAreStreamed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, queries := openWithStreamedQueries(t)
		fixture.RequireNoError(t, db.Use(&wrappingPlugin{}))
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			rows := openRows(t, tx, queries.succeeding)
			for rows.Next() {
				fixture.RequireNoError(t, fixture.WriteOrder(tx))
			}
			return rows.Err()
		}))
		fixture.AssertOrderCount(t, db, "e", 5)
		fixture.AssertOrderCount(t, db, "streamed", 5)
	})
}
