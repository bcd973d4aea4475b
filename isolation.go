package idempotency

import (
	"context"
	"database/sql"
	"fmt"
	"math"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/logline"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
)

// ConnectionIsolation is a value for Config.Isolation and [WithTxOptions]. It runs deliveries at the connection's own
// isolation level, as db.Transaction does.
const ConnectionIsolation sql.IsolationLevel = math.MinInt32

func validateIsolation(field string, level sql.IsolationLevel) error {
	switch level {
	case ConnectionIsolation, sql.LevelDefault, sql.LevelReadUncommitted, sql.LevelReadCommitted, sql.LevelRepeatableRead, sql.LevelSerializable:
		return nil
	}
	return &ConfigError{Field: field, Reason: fmt.Sprintf("specifies the unsupported isolation level %v", level)}
}

// chosenIsolation returns the level that the application asked for, or sql.LevelDefault.
func (c *call) chosenIsolation() sql.IsolationLevel {
	if options := c.options.txOptions; options != nil && options.Isolation != sql.LevelDefault {
		return options.Isolation
	}
	return c.plugin.config.Isolation
}

// isolation returns the level that a standalone call passes to the driver. The default is READ COMMITTED, because a
// snapshot from before another delivery's commit cannot see its response.
func (c *call) isolation() sql.IsolationLevel {
	switch level := c.chosenIsolation(); level {
	case sql.LevelDefault:
		return sql.LevelReadCommitted
	case ConnectionIsolation:
		return sql.LevelDefault
	default:
		return level
	}
}

// mayLowerIsolation reports whether the call uses the default level on a pool whose own level has not been checked.
func (c *call) mayLowerIsolation() bool {
	if c.chosenIsolation() != sql.LevelDefault || c.store.SessionIsolationQuery() == "" {
		return false
	}
	pool := c.scope.Pool
	if gormconn.CheckComparable(pool) != nil {
		return false
	}
	_, checked := c.plugin.isolationChecked.Load(pool)
	return !checked
}

// isolationAdvice ends the two warnings below. A pool gets at most one of them.
const isolationAdvice = "set Config.Isolation to sql.LevelReadCommitted to silence this warning if your handlers are safe, " +
	"or to idempotency.ConnectionIsolation to keep the connection's level, and retry its conflicts; " +
	"at REPEATABLE READ, a row lock no longer protects later reads once any code of the handler has read a row: " +
	"see docs/reference/transactions.md#isolation-level"

// warnOfLostUpdates logs that a handler ran without the protection of the connection's own level. It is called after the
// transaction has ended, because a logger may use the database.
func (c *call) warnOfLostUpdates() {
	ranStandalone := c.scope.Tx != nil && !c.joined()
	if !ranStandalone || !c.store.PreventsLostUpdates(c.scope.Pool) || !c.mayLowerIsolation() {
		return
	}
	if checked := c.plugin.isolationChecked.Swap(c.scope.Pool, true); checked {
		return
	}
	logline.Warnf(WithoutScope(c.ctx), c.db.Logger, "idempotency: deliveries run at READ COMMITTED, which allows lost updates and takes no gap locks, "+
		"unlike your other transactions, which have innodb_snapshot_isolation or are SERIALIZABLE; "+
		"a handler that reads a row without FOR UPDATE and writes it back can overwrite a concurrent change; "+isolationAdvice)
}

// warnOfLockingRead logs, once per pool, that a locking read ran below the connection's own level.
func (c *call) warnOfLockingRead(ctx context.Context) {
	if c.store.PreventsLostUpdates(c.scope.Pool) {
		return // warnOfLostUpdates covers this too.
	}
	if checked := c.plugin.isolationChecked.Swap(c.scope.Pool, true); checked {
		return
	}
	var level string
	if err := c.scope.Standalone.Conn.QueryRowContext(ctx, c.store.SessionIsolationQuery()).Scan(&level); err != nil {
		c.plugin.isolationChecked.Delete(c.scope.Pool) // The commit reports a broken transaction.
		return
	}
	level = strings.ToUpper(level)
	if level != "REPEATABLE READ" && level != "SERIALIZABLE" {
		return
	}
	logline.Warnf(WithoutScope(ctx), c.db.Logger, "idempotency: the handler of %v made a locking read at READ COMMITTED, "+
		"but the connection's isolation level is %s; "+
		"at READ COMMITTED, a read that finds no row does not prevent a concurrent insert; "+isolationAdvice,
		c.scope.Key.Key, level)
}
