package idempotency

import (
	"database/sql"
	"fmt"
	"math"

	"github.com/gorm-idempotency/idempotency/internal/store"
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

// isolation returns the level that a standalone call passes to the driver.
//
// On MySQL, the default is READ COMMITTED. At REPEATABLE READ, a handler's first read would hide from all of its stores what the
// previous holders of their locks have written.
func (c *call) isolation() sql.IsolationLevel {
	level := c.chosenIsolation()
	_, hasGapLocks := c.store.(store.GapLocks)
	switch {
	case level == ConnectionIsolation:
		return sql.LevelDefault
	case level == sql.LevelDefault && hasGapLocks:
		return sql.LevelReadCommitted
	}
	return level
}

// lacksChosenIsolation reports whether the call begins a transaction whose level matters, and the application has chosen none.
func (c *call) lacksChosenIsolation() bool {
	hasLevels := c.store.IsolationQuery() != ""
	return hasLevels && !c.joined() && c.chosenIsolation() == sql.LevelDefault
}

// checkLostUpdates keeps the application's code from running at READ COMMITTED if any of its reads may rely on the connection's
// level. It is valid once the store has looked for the key. internal/txscope/isolation.go has the checks of single statements.
func (c *call) checkLostUpdates() error {
	server, hasGapLocks := c.store.(store.GapLocks)
	if hasGapLocks && c.lacksChosenIsolation() && server.PreventsLostUpdates(c.scope.Pool) {
		return newIsolationError("the connection is SERIALIZABLE or has innodb_snapshot_isolation, which prevents lost updates, unlike READ COMMITTED")
	}
	return nil
}

// newIsolationError returns the error for a handler that cannot run until the application has chosen an isolation level.
func newIsolationError(cause string) error {
	const advice = "choose sql.LevelReadCommitted if your handlers prevent races with single statements, unique indexes, Lock, " +
		"or locks on rows that exist, as in docs/locks.md; " +
		"choose idempotency.ConnectionIsolation, and retry Transient errors, if they rely on the level of db.Transaction: " +
		"see docs/reference/transactions.md#isolation-level"
	return isolationError{ConfigError: &ConfigError{Field: "Config.Isolation", Reason: "must be set, because " + cause + "; " + advice}}
}

// isolationError is a ConfigError that also matches store.ErrIsolationUnset.
type isolationError struct{ *ConfigError }

func (e isolationError) Unwrap() []error { return []error{e.ConfigError, store.ErrIsolationUnset} }
