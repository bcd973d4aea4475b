package sharedtx

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/weakmap"
)

// The methods in this file require the connection lock.

// levelLifetime is how long the level of one connection stands for that of its pool. An operator can change the server's default.
const levelLifetime = time.Minute

// poolLevels saves each transaction the query for its level.
var poolLevels weakmap.Map[poolLevel]

type poolLevel struct {
	level  sql.IsolationLevel
	readAt time.Time
}

// ConnectionLevel returns the isolation level that applies if BEGIN specifies none. On PostgreSQL, t must have begun like that,
// unless it is a caller's transaction, whose own level is returned.
func (t *Transaction) ConnectionLevel(ctx context.Context) (sql.IsolationLevel, error) {
	if t.connectionLevel != sql.LevelDefault {
		return t.connectionLevel, nil
	}
	// The connections of a custom pool may differ, and the application may have changed its own connection or transaction.
	poolIsUniform := t.CanDiscard
	if poolIsUniform {
		if known, found := poolLevels.Load(t.Pool); found && time.Since(known.readAt) < levelLifetime {
			t.connectionLevel = known.level
			return known.level, nil
		}
	}
	level, err := t.queryLevel(ctx)
	if t.Dialect.IsTxAborted(err) {
		return sql.LevelReadCommitted, nil // The level does not matter, because the caller's statement fails in the same way.
	}
	if err != nil {
		t.recoverFromCheck(err)
		return sql.LevelDefault, err
	}
	if poolIsUniform {
		poolLevels.Swap(t.Pool, poolLevel{level: level, readAt: time.Now()})
	}
	t.connectionLevel = level
	return level, nil
}

func (t *Transaction) queryLevel(ctx context.Context) (sql.IsolationLevel, error) {
	if t.Traits.RejectsChecks {
		return sql.LevelReadCommitted, nil
	}
	var name string
	if err := t.Conn.QueryRowContext(ctx, t.Dialect.IsolationQuery()).Scan(&name); err != nil {
		return sql.LevelDefault, err
	}
	for _, level := range []sql.IsolationLevel{sql.LevelReadUncommitted, sql.LevelReadCommitted, sql.LevelRepeatableRead} {
		if strings.EqualFold(name, level.String()) {
			return level, nil
		}
	}
	return sql.LevelSerializable, nil
}

// level returns the transaction's isolation level.
func (t *Transaction) level(ctx context.Context) (sql.IsolationLevel, error) {
	if t.Isolation != sql.LevelDefault {
		return t.Isolation, nil
	}
	return t.ConnectionLevel(ctx)
}

// checkIsolation rejects a transaction nested in s that asks for a different isolation level than s has.
func (s *Subtx) checkIsolation(ctx context.Context, requested sql.IsolationLevel) error {
	if requested == sql.LevelDefault || s.t.Dialect.IsolationQuery() == "" {
		return nil
	}
	actual, err := s.t.level(ctx)
	if err != nil || actual == requested {
		return err
	}
	return s.reject(fmt.Sprintf("a nested transaction must use the handler's isolation level, %s, but requested %v; "+
		"set Config.Isolation or use WithTxOptions", strings.ToLower(actual.String()), requested))
}

// treatsReadAsLock reports whether a plain read of sub counts as a lock. Outside a handler, the isolation level would
// keep sub's transaction from overwriting a concurrent change to the rows that it has read.
func (t *Transaction) treatsReadAsLock(ctx context.Context, sub *Subtx) (bool, error) {
	tx := sub.logicalTx()
	mayWrite := t.isOpen(tx) && !tx.readOnly
	alwaysSerializable := t.Dialect.IsolationQuery() == ""
	begunByCaller := t.root.Owner == nil
	switch {
	case !mayWrite:
		return false, nil
	case alwaysSerializable:
		return true, nil
	case begunByCaller:
		return false, nil
	}
	level, err := t.level(ctx)
	return level >= sql.LevelRepeatableRead, err
}
