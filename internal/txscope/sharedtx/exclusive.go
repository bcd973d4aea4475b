package sharedtx

import (
	"context"

	"gorm.io/gorm"
)

// Exclusive runs a sequence of statements as one write of the open transaction tx. query and args are the main one.
//
// send receives the underlying transaction. No other goroutine's statement runs in between, and send can still clean up
// after an error that has ended the transaction on the server.
func Exclusive(ctx context.Context, tx gorm.ConnPool, query string, args []any, send func(context.Context, gorm.ConnPool) error) error {
	part := SubtxOf(tx)
	if part == nil {
		return send(ctx, tx)
	}
	c := conn{subtx: part, begun: part}
	ctx, done := c.supervise(ctx, query, args)
	err := c.run(ctx, query, func(*Subtx, bool) error {
		part.t.savepoints.recordWrite(part) // A sequence that fails may have run in part.
		return send(ctx, part.t.Conn)
	})
	done(err)
	return err
}
