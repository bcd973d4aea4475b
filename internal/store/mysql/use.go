package mysql

import "github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"

// TxControl implements store.Dialect. It also reports USE unless the table's name has a database, because the connection's
// later claims would go to a different table. This check sees the statements that bypass GORM's callbacks too.
func (s *Store) TxControl(query string) (keyword string, found bool) {
	if s.table.Schema == "" && sqltext.ChangesDatabase(query) {
		return "USE", true
	}
	return s.Dialect.TxControl(query)
}
