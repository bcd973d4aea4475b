package mysql

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// obstaclesQuery returns a row if a pool cannot use sqlbase.Shortcuts. Its arguments are a database, or NULL for
// the current one, and the key table's name, repeated four times. A definition that the account may not read counts as
// an obstacle. Each condition names one database, because MariaDB would otherwise open the tables of all.
//
// Shortcuts recognize a key by its claim time. A coarser column would round that, and an AUTO_INCREMENT column would
// take its place as the last insert ID.
const obstaclesQuery = `SELECT 1 FROM DUAL WHERE ` + sessionIsolation + ` = 'READ-UNCOMMITTED'
UNION ALL SELECT 1 FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = COALESCE(?, DATABASE()) AND TABLE_NAME = ?
  AND ((COLUMN_NAME = 'claimed_at' AND COLUMN_TYPE <> 'datetime(6)') OR INSTR(EXTRA, 'auto_increment'))
UNION ALL SELECT 1 FROM information_schema.TRIGGERS WHERE TRIGGER_SCHEMA = COALESCE(?, DATABASE())
  AND (COALESCE(ACTION_STATEMENT, '') = '' OR INSTR(LOWER(CONCAT_WS(' ', EVENT_OBJECT_TABLE, ACTION_STATEMENT)), LOWER(?)))
UNION ALL SELECT 1 FROM information_schema.VIEWS WHERE TABLE_SCHEMA = COALESCE(?, DATABASE()) AND IS_UPDATABLE = 'YES'
  AND (COALESCE(VIEW_DEFINITION, '') = '' OR INSTR(LOWER(VIEW_DEFINITION), LOWER(?)))
UNION ALL SELECT 1 FROM information_schema.ROUTINES WHERE ROUTINE_SCHEMA = COALESCE(?, DATABASE())
  AND (COALESCE(ROUTINE_DEFINITION, '') = '' OR INSTR(LOWER(ROUTINE_DEFINITION), LOWER(?)))`

// findShortcuts implements sqlbase.ShortcutCache.Find.
func (s *Store) findShortcuts(ctx context.Context, pool *sql.DB, e store.Executor) (*sqlbase.Shortcuts, error) {
	if !hasPlainDriver(pool) {
		return nil, nil
	}
	hasObstacle, err := s.hasObstacle(ctx, e)
	if err != nil || hasObstacle {
		return nil, err
	}
	prepares, err := preparesStatements(ctx, pool)
	if err != nil {
		return nil, err
	}
	if !prepares { // The application may have chosen that for a proxy's sake.
		return &sqlbase.Shortcuts{}, nil
	}
	return sqlbase.PrepareShortcuts(ctx, pool, sqlbase.RespondStatement(s.keys.Name))
}

// hasObstacle runs obstaclesQuery for the current database, and for that of the key table.
func (s *Store) hasObstacle(ctx context.Context, e store.Executor) (bool, error) {
	in := func(database any) (bool, error) {
		return sqlbase.HasRows(ctx, e, obstaclesQuery, slices.Repeat([]any{database, s.table.Name}, 4)...)
	}
	found, err := in(nil)
	if err != nil || found || s.table.Schema == "" {
		return found, err
	}
	return in(s.table.Schema)
}

// preparesStatements reports whether the driver prepares a statement that has arguments. It does unless the DSN has
// interpolateParams.
func preparesStatements(ctx context.Context, pool *sql.DB) (bool, error) {
	conn, err := pool.Conn(ctx)
	if err != nil {
		return false, err //nolint:wrapcheck // sqlbase.ShortcutCache only classifies it.
	}
	defer conn.Close()
	err = conn.Raw(func(driverConn any) error {
		execer, canExec := driverConn.(driver.ExecerContext)
		if !canExec {
			return driver.ErrSkip
		}
		_, err := execer.ExecContext(ctx, "DO ?", []driver.NamedValue{{Ordinal: 1, Value: int64(0)}})
		return err //nolint:wrapcheck // As above.
	})
	if errors.Is(err, driver.ErrSkip) {
		return true, nil
	}
	return false, err //nolint:wrapcheck // As above.
}
