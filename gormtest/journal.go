package gormtest

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
	"time"
)

// journal is a table in which triggers log each changed row of the user's tables, and each claimed key.
//
// An entry is written in the transaction that makes the change. So the journal omits what was rolled back, and includes
// everything else, whichever connection, function or trigger made the change. Comparing the tables before and after
// could not distinguish a counter that one event changed twice from one that two events changed.
type journal struct {
	// busyQuery selects whether a session of the code under test may still add entries.
	busyQuery string

	// changesQuery selects the fields of a [change] for each entry, in order.
	changesQuery string

	// clearStatement empties the journal. It is "" if changesQuery does that.
	clearStatement string

	// dropStatements remove the journal and its triggers. They run in reverse order.
	dropStatements []string
}

// drain returns the journal's entries and removes them.
func (j journal) drain(ctx context.Context, pool *sql.DB) (changeSet, error) {
	if err := j.waitUntilIdle(ctx, pool); err != nil {
		return nil, err
	}
	changes, err := j.read(ctx, pool)
	if err != nil {
		return nil, err
	}
	if j.clearStatement != "" {
		if _, err := pool.ExecContext(ctx, j.clearStatement); err != nil {
			return nil, err
		}
	}
	return changes, nil
}

// waitUntilIdle waits for the server to notice broken connections. Their keys stay locked until it does.
func (j journal) waitUntilIdle(ctx context.Context, pool *sql.DB) error {
	for busy := true; busy; time.Sleep(time.Millisecond) {
		if err := pool.QueryRowContext(ctx, j.busyQuery).Scan(&busy); err != nil {
			return err
		}
	}
	return nil
}

func (j journal) read(ctx context.Context, pool *sql.DB) (changeSet, error) {
	rows, err := pool.QueryContext(ctx, j.changesQuery)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	var changes changeSet
	for rows.Next() {
		var c change
		if err := rows.Scan(&c.table, &c.statement, &c.inClaimTx); err != nil {
			return nil, err
		}
		changes = append(changes, c)
	}
	return changes, rows.Err()
}

func (j journal) drop(ctx context.Context, pool *sql.DB) error {
	for _, statement := range slices.Backward(j.dropStatements) {
		if _, err := pool.ExecContext(ctx, statement); err != nil {
			return fmt.Errorf("%s: %w", statement, err)
		}
	}
	return nil
}

// change is an entry of the journal: a changed row, or a claimed key.
type change struct {
	// table is the row's table, or "" for a claim.
	table string

	// statement is the SQL that the client sent, or "" if the database's triggers cannot see it.
	statement string

	// inClaimTx reports whether the change was made in a transaction that claimed a key.
	inClaimTx bool
}

func (c change) isClaim() bool { return c.table == "" }

func (c change) kind() changeKind {
	if c.isClaim() {
		return changeKind{}
	}
	return changeKind{table: c.table, outsideClaimTx: !c.inClaimTx}
}

// changeKind groups changes for counting. The zero value stands for claims.
type changeKind struct {
	table          string
	outsideClaimTx bool
}

// String returns the label of a count in a failure message.
func (k changeKind) String() string {
	switch {
	case k.table == "":
		return "claimed keys"
	case k.outsideClaimTx:
		return "rows changed in " + k.table + " outside the handler's transaction"
	default:
		return "rows changed in " + k.table
	}
}

// changeSet is a list of committed changes, in order.
type changeSet []change

// claims returns the number of claimed keys.
func (s changeSet) claims() int { return s.counts()[changeKind{}] }

func (s changeSet) counts() map[changeKind]int {
	counts := make(map[changeKind]int)
	for _, c := range s {
		counts[c.kind()]++
	}
	return counts
}
