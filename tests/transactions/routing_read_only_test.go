package transactions

import (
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

var readOnly = &sql.TxOptions{ReadOnly: true}

// readOnlyPrograms returns statements that the test's database allows in a read-only transaction. The last of each returns 7.
func readOnlyPrograms(t *testing.T) [][]string {
	t.Helper()
	return fixture.PerDatabase[[][]string]{
		Postgres: [][]string{
			{"SET LOCAL app.tenant = '7'", "SELECT current_setting('app.tenant')"},
			{"SET LOCAL statement_timeout = '7s'", "SET CONSTRAINTS ALL DEFERRED", "LOCK orders IN ACCESS SHARE MODE", "DO $$ BEGIN END $$", "SELECT 7"},
			{"DECLARE numbers CURSOR FOR SELECT generate_series(6, 8)", "MOVE numbers", "FETCH numbers"},
			{`DECLARE "Closed" CURSOR FOR SELECT 1`, `CLOSE "Closed"`, "SELECT 7"},
		},
		MySQL: [][]string{
			{"SET @tenant = 7", "SELECT @tenant"},
			{"SELECT 3 INTO @half", "SELECT @half + 4"},
			{"DO 0", "SELECT count(*) + 7 - count(*) FROM orders LOCK IN SHARE MODE"},
		},
		SQLite: [][]string{{"PRAGMA table_info(orders)", "SELECT 7 + changes() * 0"}},
	}.Of(t)
}

// lookUp runs a program in a read-only transaction, which then returns result.
func lookUp(t *testing.T, store *gorm.DB, program []string, result error) {
	t.Helper()
	fixture.AssertError(t, store.Transaction(func(own *gorm.DB) error {
		last := len(program) - 1
		for _, statement := range program[:last] {
			fixture.AssertNoError(t, own.Exec(statement).Error)
		}
		var got string
		fixture.AssertNoError(t, own.Raw(program[last]).Scan(&got).Error)
		if got != "7" {
			t.Errorf("%q: got %q, want 7", program, got)
		}
		return result
	}, readOnly), result)
}

func TestReadOnlyTransactionRunsWhatTheDatabaseAllows(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		lookUpAll := func(store *gorm.DB) {
			for _, program := range readOnlyPrograms(t) {
				for _, result := range []error{nil, nil, gorm.ErrRecordNotFound, nil} {
					lookUp(t, store, program, result)
				}
			}
		}
		lookUpAll(db)
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			lookUpAll(fixture.GlobalHandle(db, tx))
			return errors.Join(fixture.WriteOrder(tx), fixture.WriteOrder(fixture.GlobalHandle(db, tx)))
		}))
		fixture.AssertOrderCount(t, db, "e", 2)
	})
}

// A replica is another pool.
func TestReadOnlyTransactionRunsOnAnotherPool(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		replica := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			for _, program := range readOnlyPrograms(t) {
				if !strings.Contains(strings.Join(program, ""), "LOCK") { // A lock could wait for the handler's own, and DO could write.
					lookUp(t, replica.WithContext(tx.Statement.Context), program, nil)
				}
			}
			return nil
		}))
		fixture.RequireError(t, fixture.ViaDo(db, "write", func(tx *gorm.DB) error {
			return replica.WithContext(tx.Statement.Context).Transaction(inOrder("SET LOCAL lock_timeout = 0; " + insertOrderSQL))
		}), idempotency.ErrRefused)
	})
}

func TestOuterHandleWritesDuringAReadOnlyTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		unknownFunction := fixture.PerDatabase[string]{Postgres: "SELECT version()", MySQL: "SELECT version()", SQLite: "SELECT changes()"}.Of(t)
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			store := fixture.GlobalHandle(db, tx)
			return store.Transaction(func(own *gorm.DB) error {
				rows := openRows(t, own, unknownFunction)
				defer rows.Close()
				return errors.Join(fixture.WriteOrder(store), own.Exec(unknownFunction).Error, fixture.WriteOrder(tx))
			}, readOnly)
		}))
		fixture.AssertOrderCount(t, db, "e", 2)
	})
}

func TestNothingThatAReadOnlyTransactionWritesCommits(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, queries := openWithStreamedQueries(t)
		for name, write := range map[string]func(*gorm.DB) error{
			"query":      inOrder(queries.succeeding),
			"Exec":       func(own *gorm.DB) error { return own.Exec(queries.succeeding).Error },
			"Create":     func(own *gorm.DB) error { return fixture.InsertOrder(own, "streamed") },
			"savepoint":  func(own *gorm.DB) error { return own.Transaction(inOrder(queries.succeeding)) },
			"inner call": func(own *gorm.DB) error { return fixture.ViaDo(own, "inner", inOrder(queries.succeeding)) },
		} {
			err := fixture.ViaDo(db, name, func(tx *gorm.DB) error { return fixture.GlobalHandle(db, tx).Transaction(write, readOnly) })
			fixture.AssertOrderCount(t, db, "streamed", 0)

			// MySQL cannot make a part of a transaction read-only, so a function's write is rolled back without an error.
			isUnnoticed := err == nil && testdb.Of(t).Has(testdb.MySQL) && name != "Create" && name != "inner call"
			isRejected := strings.Contains(fmt.Sprint(err), "read-only transaction") && idempotency.Decide(err) == idempotency.Retry
			if !isUnnoticed && (!isRejected || idempotency.Transient(err)) {
				t.Errorf("%s: got %v, want an error of the program", name, err)
			}
		}
	})
}

func TestAnyNumberOfLookupsCanFindNoRow(t *testing.T) {
	t.Parallel()
	const lookups = 70
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, lookup := range map[string]struct {
			first   string
			options *sql.TxOptions
		}{
			"set_config": {first: "SELECT set_config('app.tenant', 'ann', true)"},
			"SET LOCAL":  {first: "SET LOCAL app.tenant = 'ann'"},
			"function":   {first: "SELECT version()", options: readOnly},
		} {
			fixture.RequireNoError(t, fixture.ViaDo(db, name, func(tx *gorm.DB) error {
				store := fixture.GlobalHandle(db, tx)
				find := func(event string) error {
					return store.Transaction(func(own *gorm.DB) error {
						fixture.MustExec(t, own, lookup.first)
						return own.Take(&fixture.Order{}, "event = ?", event).Error
					}, lookup.options)
				}
				fixture.RequireNoError(t, fixture.WriteOrder(tx))
				for range lookups {
					fixture.RequireNoError(t, find("e"))
				}
				fixture.RequireError(t, find("missing"), gorm.ErrRecordNotFound)
				_ = store.Exec(fixture.DuplicateInsert) // Writes still have their savepoints.
				for range lookups {
					fixture.RequireNoError(t, fixture.WriteOrder(store))
				}
				fixture.RequireError(t, find("missing"), gorm.ErrRecordNotFound)
				return nil
			}))
		}
	}, testdb.PostgreSQL)
}

// Each savepoint that writes gets a transaction ID, of which the server caches only 64.
func TestStoresThatSelectATenantAndWriteUseFewTransactionIDs(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			for range 100 {
				fixture.RequireNoError(t, asTenant(fixture.GlobalHandle(db, tx), "ann", fixture.WriteOrder))
			}
			return nil
		}))
		if got := fixture.QueryValue[int](t, db, "SELECT count(DISTINCT xmin::text) FROM orders"); got != 61 {
			t.Errorf("got %d transaction IDs, want those of 60 savepoints and of the delivery", got)
		}
	}, testdb.PostgreSQL)
}

// The workers' transactions must be writable again after a store's read-only one.
func TestReadOnlyTransactionOnCitus(t *testing.T) {
	t.Parallel()
	database := testdb.Citus(t)
	db := fixture.OpenDB(t, fixture.DBOptions{Dialector: database.Dialector(database.DSN(t))})
	fixture.MustExec(t, db, "CREATE TABLE crates (id int PRIMARY KEY, sizes int[])")
	fixture.MustExec(t, db, "SELECT create_distributed_table('crates', 'id')")
	const insert = "INSERT INTO crates VALUES (?, '{7}') RETURNING sizes"
	lookup := []string{"SET LOCAL app.tenant = 'a'", "DECLARE found CURSOR FOR SELECT min(sizes[1]), version() FROM crates", "MOVE found",
		"SELECT min(sizes[1]) FROM crates WHERE version() <> ''"}
	fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
		store := fixture.GlobalHandle(db, tx)
		for id := range 8 {
			var sizes []int
			if err := store.Raw(insert, id).Row().Scan(&sizes); err != nil || len(sizes) != 1 {
				t.Errorf("got %v and the error %v, want one size", sizes, err)
			}
			lookUp(t, store, lookup, []error{nil, gorm.ErrRecordNotFound}[id%2])
		}
		return nil
	}))
	err := fixture.ViaDo(db, "write", func(tx *gorm.DB) error {
		return fixture.GlobalHandle(db, tx).Transaction(func(own *gorm.DB) error { return own.Exec(insert, 8).Error }, readOnly)
	})
	fixture.AssertMentions(t, err, "read-only transaction")
	if got := fixture.QueryValue[int](t, db, "SELECT count(*) FROM crates"); got != 8 {
		t.Errorf("got %d crates, want 8", got)
	}
}
