package pipeline

import (
	"context"
	"database/sql/driver"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// executedStatement is an application's statement that has run outside a batch. Only then may it share a batch with a
// savepoint: pgx prepares the whole batch before it executes anything, so a statement that fails to prepare would abort
// the transaction before the savepoint exists.
type executedStatement struct {
	// description has the types of the parameters.
	description *pgconn.StatementDescription

	// hasBatchableRows reports whether a batch would return the same rows.
	hasBatchableRows bool
}

// maxExecuted limits the size of conn.executed. It equals the default capacity of pgx's statement cache.
const maxExecuted = 512

// canBatch reports whether a statement may share a batch with a savepoint.
func (c *conn) canBatch(query string, args []driver.NamedValue) bool {
	known := c.executed[query]
	if known == nil || !isPlainCommand(query, args) {
		return false
	}
	if !c.needsParameterTypes() {
		return true
	}
	// pgx closes the connection if it cannot encode an argument after it has queued the savepoint. Outside a batch, that
	// is an ordinary error.
	var builder pgx.ExtendedQueryBuilder
	return builder.Build(c.Conn().TypeMap(), known.description, values(args)) == nil
}

// describe returns what canBatch needs to know about a statement that is about to run outside a batch. The first time,
// that may take a round trip, because pgx does not expose its own cache of descriptions.
func (c *conn) describe(ctx context.Context, query string, args []driver.NamedValue) (*executedStatement, error) {
	if known := c.executed[query]; known != nil {
		return known, nil
	}
	mustAskServer := len(args) > 0 && c.needsParameterTypes() && isPlainCommand(query, args)
	if !mustAskServer {
		return &executedStatement{description: &pgconn.StatementDescription{}}, nil
	}
	description, err := c.Conn().PgConn().Prepare(ctx, "", query, nil)
	if err != nil {
		return nil, c.handleError(err)
	}
	return &executedStatement{description: description}, nil
}

func (c *conn) markExecuted(query string, statement *executedStatement) {
	if c.executed == nil || len(c.executed) == maxExecuted {
		c.executed = make(map[string]*executedStatement)
	}
	c.executed[query] = statement
}

// needsParameterTypes reports whether pgx encodes arguments for the types that the server describes. In its other modes,
// it encodes a whole batch before it queues anything.
func (c *conn) needsParameterTypes() bool {
	return c.mode != pgx.QueryExecModeExec && c.mode != pgx.QueryExecModeSimpleProtocol
}

// isPlainCommand reports whether a statement is a single SQL command, without pgx's per-query options.
func isPlainCommand(query string, args []driver.NamedValue) bool {
	if len(args) > 0 {
		switch args[0].Value.(type) {
		case pgx.QueryExecMode, pgx.QueryResultFormats, pgx.QueryResultFormatsByOID, pgx.QueryRewriter:
			return false
		}
	}
	mayNamePreparedStatement := !strings.ContainsAny(query, " \t\n")
	return !mayNamePreparedStatement && !strings.Contains(query, ";")
}
