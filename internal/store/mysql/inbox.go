package mysql

import (
	"bytes"
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/mocked"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// inbox implements store.Inbox.
type inbox struct{ sqlbase.Inbox }

// Inbox implements store.Store.
func (s *Store) Inbox() store.Inbox {
	name := sqlbase.QuoteTable(s.table.Inbox(), s.QuoteIdent)
	return inbox{Inbox: sqlbase.Inbox{
		Table:            s.table.Inbox(),
		Name:             name,
		RunInTx:          s.RunInTx,
		Now:              now,
		EndOfTick:        now,
		FromNow:          expiry,
		DeadHint:         " FORCE INDEX (dead)",
		DeadOfSourceHint: " FORCE INDEX (due)",
		NextSource:       "SELECT MIN(source) FROM " + name + " FORCE INDEX (due) WHERE source > ?",
		Compare:          sqlbase.CompareEachColumn,
		Bounded:          adminSyntax{}.Bounded,
		IsMissingTable:   func(err error) bool { return hasNumber(recognize(err), erNoSuchTable) },
		RunAtEquals:      "run_at = ?",
		Concat:           func(a, b string) string { return "CONCAT(" + a + ", " + b + ")" },
		DueHint:          " FORCE INDEX (due)",
		SkipLocked:       forShareSkipLocked,
		AllowSkipLocked:  allowSkipLocked,
		DeleteByKey:      "DELETE m FROM " + name + " AS m" + sqlbase.ForcePrimaryKey,
		Inline:           inlining,
		Recognize:        recognize,
		IsMissingObject:  isMissingObject,
		IsConflict:       isConflict,
	}}
}

// AddMessageStatement returns the upsert of a message into a quoted table, for use in a transaction. Its arguments are
// those of sqlbase.AddMessageArgs.
func AddMessageStatement(table string) string { return upsertMessage(table, "0") }

// AutocommitAddMessageStatement is AddMessageStatement for use outside a transaction. On a connection without
// autocommit, where the message would never be committed, it fails with erNullValue.
func AutocommitAddMessageStatement(table string) string {
	return upsertMessage(table, "IF(@@autocommit, 0, NULL)")
}

const erNullValue errorNumber = 1048

// upsertMessage assigns run_at last, because each assignment sees the results of those before it.
func upsertMessage(table, attempts string) string {
	return "INSERT INTO " + table + sqlbase.MessageColumns + `
VALUES (?, ?, ?, ` + now + `, FALSE, ` + attempts + `, 0, ` + now + `, ` + expiry + `, '', ?, ?)
ON DUPLICATE KEY UPDATE attempts = IF(run_at IS NULL, 0, attempts), pauses = IF(run_at IS NULL, 0, pauses),
  safe_until = IF(run_at IS NULL, VALUES(safe_until), safe_until), header = IF(run_at IS NULL, VALUES(header), header),
  failed_at = IF(run_at IS NULL, NULL, failed_at), last_error = IF(run_at IS NULL, '', last_error),
  run_at = COALESCE(run_at, ` + now + `)`
}

// Add implements store.Inbox. A provider is waiting, so on a pool it does without the three round trips of a transaction.
func (i inbox) Add(ctx context.Context, e store.Executor, message store.NewMessage) error {
	if err := i.checkPacketLimit(ctx, e, message.Payload); err != nil {
		return err
	}
	args := sqlbase.AddMessageArgs(message)
	pool, isPool := e.Conn.(*sql.DB)
	if !isPool {
		_, err := i.Write(ctx, e, AddMessageStatement(i.Name), args...)
		return i.WrapError("add the message", err)
	}
	return i.WrapError("add the message", i.addOnPool(ctx, e, pool, args))
}

func (i inbox) addOnPool(ctx context.Context, e store.Executor, pool *sql.DB, args []any) error {
	conn, err := pool.Conn(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	e.Conn = conn

	_, err = e.Exec(ctx, AutocommitAddMessageStatement(i.Name), args...)
	if lacksAutocommit := hasNumber(recognize(err), erNullValue); lacksAutocommit { // The statement has begun a transaction.
		_, err = e.Exec(ctx, AddMessageStatement(i.Name), args...)
		if err == nil {
			_, err = e.Exec(ctx, "COMMIT")
		}
	}
	if err != nil && !mocked.Is(conn) {
		// The connection may be left in that transaction, or lead to a server that has become read-only.
		_ = conn.Raw(func(any) error { return driver.ErrBadConn })
	}
	return err
}

// AddJoined implements store.Inbox.
func (i inbox) AddJoined(ctx context.Context, e store.Executor, message store.NewMessage) error {
	if err := i.checkPacketLimit(ctx, e, message.Payload); err != nil {
		return err
	}
	_, err := e.Exec(ctx, AddMessageStatement(i.Name), sqlbase.AddMessageArgs(message)...)
	return i.WrapError("add the message", err)
}

const (
	// smallestPacket is the lowest max_allowed_packet that a server is likely to have.
	smallestPacket = 1 << 20

	// messageOverhead is room for a message's other columns, including its last error.
	messageOverhead = 16 << 10
)

// checkPacketLimit rejects a payload that may not fit into a packet. The server would close the connection, which looks
// like an outage and rolls back the caller's transaction.
func (i inbox) checkPacketLimit(ctx context.Context, e store.Executor, payload store.Payload) error {
	size := messageOverhead + escapedSize(payload.Header) + escapedSize(payload.Body)
	if size <= smallestPacket {
		return nil
	}
	var limit int
	if err := e.Query(ctx, func(rows *sql.Rows) error { return rows.Scan(&limit) }, "SELECT @@max_allowed_packet"); err != nil {
		return i.WrapError("read max_allowed_packet", err)
	}
	if size > limit {
		return fmt.Errorf("%w: it needs up to %d bytes, and the server's max_allowed_packet is %d; raise that limit",
			store.ErrMessageTooLarge, size, limit)
	}
	return nil
}

// escapedSize returns the length of data in a string literal, which is how the driver sends it with interpolateParams.
func escapedSize(data []byte) int {
	size := len(data)
	for _, escaped := range []byte("\x00\n\r\x1a'\"\\") {
		size += bytes.Count(data, []byte{escaped})
	}
	return size
}
