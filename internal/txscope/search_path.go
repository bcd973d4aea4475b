package txscope

import (
	"fmt"
	"sync/atomic"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/weakmap"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// A local change of PostgreSQL's search path outlasts a joined call. If the name of the key table then refers to another
// table, the transaction's next call would claim its key there. A redelivery would not find that key, because the first
// handler is replayed and changes nothing. So the next call is rejected.
//
// Undoing the change is not an option: the caller's own writes and deferred triggers may depend on it.

const reasonKeyTableMoved = "an earlier handler in this transaction changed search_path, so the table's name no longer refers to " +
	"the same idempotency keys table; include the schema in Config.Table, or restore the path before that handler returns"

// keyTable is what a handler has done to the name of the key table.
type keyTable struct {
	// original is the OID of the table before the handler changed the search path.
	original atomic.Pointer[string]
	// movedByInnerCall reports that a handler nested in this one has left the search path on another key table.
	movedByInnerCall atomic.Bool
}

// movedKeyTables has the pools on which a handler has switched to another key table. The transaction itself remembers
// that table, in a setting. Calls on other pools need not read it.
var movedKeyTables weakmap.Map[bool]

// saveKeyTable is called before db runs a statement that changes the search path for the transaction.
func (s *Scope) saveKeyTable(db *gorm.DB) {
	queries := s.Subtx.Transaction().Traits.MovedTable
	if queries == nil || s.Parent == nil || s.keyTable.original.Load() != nil {
		return
	}
	var oid string
	// Only a mock or a broken transaction fails this query, and the handler's own statement then reports the latter.
	if newStatement(db).Raw(queries.Identify, store.QuoteName(s.Key.Table)).Find(&oid).Error == nil {
		s.keyTable.original.CompareAndSwap(nil, &oid)
	}
}

// recordMovedKeyTable is called when the handler has succeeded. If it has left another table, or none, under the name
// of the key table, that is recorded for [Scope.CheckKeyTable].
func (s *Scope) recordMovedKeyTable() error {
	original := s.keyTable.original.Load()
	if original == nil {
		return nil
	}
	query := s.Subtx.Transaction().Traits.MovedTable.Record
	result := newStatement(s.Tx).Exec(query, store.QuoteName(s.Key.Table), *original)
	if result.Error != nil && !s.Store.IsTxAborted(result.Error) { // The commit explains an aborted transaction.
		return fmt.Errorf("idempotency: check the search path: %w", result.Error)
	}
	if result.RowsAffected == 0 {
		return nil
	}
	for outer := s.Outer(); outer != nil; outer = outer.Outer() {
		outer.keyTable.movedByInnerCall.Store(true)
	}
	if pool := s.Database(); gormconn.CheckComparable(pool) == nil {
		movedKeyTables.Swap(pool, true)
	}
	return nil
}

// CheckKeyTable returns an error if a joined call on db would use a table that an earlier handler has switched to.
func (s *Scope) CheckKeyTable(db *gorm.DB) error {
	queries := s.Parent.Transaction().Traits.MovedTable
	if queries == nil || !s.mayFollowMove(s.Pool) {
		return nil
	}
	tx, err := s.Parent.Tx() // Unlike db, this handle is safe while other calls are using the transaction.
	if err != nil {
		return err
	}
	var moved bool
	if err := tx.QueryRowContext(db.Statement.Context, queries.IsRecorded, store.QuoteName(s.Key.Table)).Scan(&moved); err != nil {
		return fmt.Errorf("idempotency: check the search path: %w", err)
	}
	if moved {
		return store.Unsupported(reasonKeyTableMoved)
	}
	return nil
}

// mayFollowMove reports whether an earlier handler may have moved the key table for this call. Inside a handler, only
// that handler's inner calls count: its own call has been checked, and a switch that it makes itself is intended.
func (s *Scope) mayFollowMove(pool gorm.ConnPool) bool {
	if enclosing := OwnerOf(s.Parent); enclosing != nil {
		return enclosing.keyTable.movedByInnerCall.Load()
	}
	if gormconn.CheckComparable(pool) != nil {
		return false
	}
	_, found := movedKeyTables.Load(pool)
	return found
}

// newStatement returns a handle on the connection of db, without its conditions.
func newStatement(db *gorm.DB) *gorm.DB { return db.Session(&gorm.Session{NewDB: true}) }
