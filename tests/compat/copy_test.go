package compat_test

import (
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
)

func TestLibPQCopy(t *testing.T) {
	t.Parallel()
	dsn := gormtest.DSN(t)
	db := open(t, libpqText.dialector(dsn), gorm.Config{})
	requireNoError(t, errors.Join(db.Use(idempotency.New(idempotency.Config{})), db.Exec(createOrders).Error))
	flush := func(statement *sql.Stmt) error {
		_, err := statement.Exec()
		return err
	}
	skipFlush := func(*sql.Stmt) error { return nil }
	abort := func(*sql.Stmt) error { return errors.New("aborted") }
	// copyRows buffers rows for COPY in a transaction, which commits unless finish fails.
	copyRows := func(finish func(*sql.Stmt) error, ids ...int) error {
		return db.Transaction(func(tx *gorm.DB) error {
			statement, err := tx.Statement.ConnPool.PrepareContext(t.Context(), "COPY orders (id, event) FROM STDIN")
			requireNoError(t, err)
			defer statement.Close()
			var id int
			for _, id = range ids {
				_, err = statement.Exec(&id, "copied")
				requireNoError(t, err)
			}
			return finish(statement)
		})
	}
	_, err := idempotency.Do(db, "s", "e", nil, func(*gorm.DB) error { return errors.Join(copyRows(flush, 7), copyRows(skipFlush, 8)) })
	if !strings.Contains(fmt.Sprint(err), "COPY is still in progress") {
		t.Errorf("got %v, want an error for the rows that were never sent", err)
	}
	_, err = idempotency.Do(db, "s", "e", nil, func(*gorm.DB) error {
		if copyRows(flush, 4, 4) == nil || copyRows(abort, 5) == nil {
			t.Error("got nil, want an error from each COPY")
		}
		return copyRows(flush, 1, 2, 3)
	})
	requireNoError(t, err)
	requireQuery(t, connect(t, dsn), "1,2,3", "SELECT string_agg(id::text, ',' ORDER BY id) FROM orders")
}
