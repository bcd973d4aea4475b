package pipeline

import (
	"cmp"
	"context"
	"database/sql/driver"

	"github.com/jackc/pgx/v5"
)

// newBatch returns a batch of query, which is preceded by BEGIN if that is pending.
func (c *conn) newBatch(query string, args []driver.NamedValue) *pgx.Batch {
	batch := &pgx.Batch{}
	if c.pendingBegin != "" {
		batch.Queue(c.pendingBegin)
	}
	batch.Queue(query, values(args)...)
	return batch
}

// sendBatch sends a batch from newBatch in one round trip, and returns the rows of its query.
func (c *conn) sendBatch(ctx context.Context, batch *pgx.Batch) (driver.Rows, error) {
	if c.Conn().IsClosed() {
		return nil, driver.ErrBadConn
	}
	results := c.Conn().SendBatch(ctx, batch)
	rows, readErr := c.readBatch(results)
	if err := c.closeBatch(results, readErr); err != nil {
		return nil, err
	}
	return rows, nil
}

// readBatch reads the result of a pending BEGIN, and then the rows of the query. A BEGIN that was not executed remains
// pending, because nothing may run without it.
func (c *conn) readBatch(results pgx.BatchResults) (*bufferedRows, error) {
	if c.pendingBegin != "" {
		if _, err := results.Exec(); err != nil {
			return nil, err
		}
		c.pendingBegin = ""
	}
	return readRows(c.Conn().TypeMap(), results)
}

// closeBatch makes the connection usable again after a batch. It returns the error to report, for which readErr takes
// precedence over an error from closing.
func (c *conn) closeBatch(results pgx.BatchResults, readErr error) error {
	if err := cmp.Or(readErr, results.Close()); err != nil {
		return c.handleError(err)
	}
	return nil
}

func values(args []driver.NamedValue) []any {
	values := make([]any, len(args))
	for i, arg := range args {
		values[i] = arg.Value
	}
	return values
}
