package txscope

import (
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/poolmap"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/mocked"
)

// A local change of PostgreSQL's search path outlasts a joined call. If the name of the key table then refers to another
// table, the transaction's next call would claim its key there. A redelivery would not find that key, because the first
// handler is replayed and changes nothing. So the next call is rejected.
//
// Undoing the change is not an option: the caller's own writes and deferred triggers may depend on it.

const reasonKeyTableMoved = "an earlier handler in this transaction changed search_path, so the table's name no longer refers to " +
	"the same idempotency keys table; include the schema in Config.Table, or restore the path before that handler returns"

// keyTableOID is an expression for the table that a name refers to. It is 'none' if there is no such table.
const keyTableOID = "coalesce(CAST(CAST(to_regclass(?) AS oid) AS text), 'none')"

// MovedKeyTables has the pools on which a handler has switched to another key table. The transaction itself remembers
// that table, in a setting. Calls on other pools need not read it.
type MovedKeyTables struct{ pools poolmap.Map[bool] }

func (m *MovedKeyTables) add(pool gorm.ConnPool) {
	if gormconn.CheckComparable(pool) == nil {
		m.pools.Swap(pool, true)
	}
}

func (m *MovedKeyTables) has(pool gorm.ConnPool) (found bool) {
	if gormconn.CheckComparable(pool) == nil {
		_, found = m.pools.Load(pool)
	}
	return found
}

// saveKeyTable is called before db runs a statement that changes the search path for the transaction.
func (s *Scope) saveKeyTable(db *gorm.DB) {
	if s.Parent == nil || s.originalKeyTable.Load() != nil || mocked.Is(s.Database()) {
		return
	}
	var oid string
	// Only a mock or a broken transaction fails this query, and the handler's own statement then reports the latter.
	if newStatement(db).Raw("SELECT "+keyTableOID, store.QuoteName(s.Key.Table)).Find(&oid).Error == nil {
		s.originalKeyTable.CompareAndSwap(nil, &oid)
	}
}

// recordMovedKeyTable is called when the handler has succeeded. If it has left another table, or none, under the name
// of the key table, that is recorded for [Scope.CheckKeyTable].
func (s *Scope) recordMovedKeyTable() error {
	original := s.originalKeyTable.Load()
	if original == nil {
		return nil
	}
	const query = "SELECT set_config('idempotency.moved_key_table', oid, true) FROM (SELECT " + keyTableOID + " AS oid) AS t WHERE oid <> ?"
	result := newStatement(s.Tx).Exec(query, store.QuoteName(s.Key.Table), *original)
	if result.Error != nil && !s.Dialect.IsTxAborted(result.Error) { // The commit explains an aborted transaction.
		return fmt.Errorf("idempotency: check the search path: %w", result.Error)
	}
	if result.RowsAffected > 0 {
		s.MovedKeyTables.add(s.Database())
	}
	return nil
}

// CheckKeyTable returns an error if a joined call on db would use a table that an earlier handler has switched to.
func (s *Scope) CheckKeyTable(db *gorm.DB) error {
	if !s.MovedKeyTables.has(gormconn.PoolOf(db)) {
		return nil
	}
	const query = "SELECT coalesce(current_setting('idempotency.moved_key_table', true) = " + keyTableOID + ", false)"
	var moved bool
	if err := newStatement(db).Raw(query, store.QuoteName(s.Key.Table)).Find(&moved).Error; err != nil {
		return fmt.Errorf("idempotency: check the search path: %w", err)
	}
	if moved {
		return store.Unsupported(reasonKeyTableMoved)
	}
	return nil
}

// newStatement returns a handle on the connection of db, without its conditions.
func newStatement(db *gorm.DB) *gorm.DB { return db.Session(&gorm.Session{NewDB: true}) }
