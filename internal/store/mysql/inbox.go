package mysql

import (
	"context"
	"database/sql"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// inbox implements store.Inbox.
type inbox struct{ sqlbase.Inbox }

// Inbox implements store.Store.
func (s *Store) Inbox() store.Inbox {
	name := sqlbase.QuoteTable(s.table.Inbox(), s.QuoteIdent)
	return inbox{Inbox: sqlbase.Inbox{
		Table:           s.table.Inbox(),
		Name:            name,
		RunInTx:         s.RunInTx,
		Now:             now,
		EndOfTick:       now,
		DueHint:         " FORCE INDEX (due)",
		DeleteByKey:     "DELETE m FROM " + name + " AS m" + sqlbase.ForcePrimaryKey,
		Recognize:       recognize,
		IsMissingObject: isMissingObject,
		IsConflict:      isConflict,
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
  safe_until = IF(run_at IS NULL, VALUES(safe_until), safe_until), run_at = COALESCE(run_at, ` + now + `)`
}

// Add implements store.Inbox. A provider is waiting, so it does without the three round trips of a transaction if it can.
func (i inbox) Add(ctx context.Context, e store.Executor, message store.NewMessage) error {
	if err := i.checkPacketLimit(ctx, e, message.Payload); err != nil {
		return err
	}
	args := sqlbase.AddMessageArgs(message)
	_, err := e.Exec(ctx, AutocommitAddMessageStatement(i.Name), args...)
	lacksAutocommit := hasNumber(recognize(err), erNullValue)
	if lacksAutocommit || isReadOnly(err) { // Only a transaction can discard its connection to a read-only server.
		_, err = i.Write(ctx, e, AddMessageStatement(i.Name), args...)
	}
	return i.WrapError("add the message", err)
}

// AddJoined implements store.Inbox.
func (i inbox) AddJoined(ctx context.Context, e store.Executor, message store.NewMessage) error {
	if err := i.checkPacketLimit(ctx, e, message.Payload); err != nil {
		return err
	}
	_, err := e.Exec(ctx, AddMessageStatement(i.Name), sqlbase.AddMessageArgs(message)...)
	return i.WrapError("add the message", err)
}

// PacketLimitQuery precedes the INSERT of a message of more than [SmallMessageBytes].
const PacketLimitQuery = "SELECT @@max_allowed_packet"

const (
	// messageOverhead is room for a message's other columns, including its last error.
	messageOverhead = 16 << 10

	// SmallMessageBytes fits into 1 MiB, the lowest max_allowed_packet that a server is likely to have.
	SmallMessageBytes = 1<<20 - messageOverhead
)

// checkPacketLimit rejects a payload that does not fit into a packet. The server would close the connection, which looks
// like an outage and rolls back the caller's transaction.
func (i inbox) checkPacketLimit(ctx context.Context, e store.Executor, payload store.Payload) error {
	size := len(payload.Header) + len(payload.Body)
	if size <= SmallMessageBytes {
		return nil
	}
	var packet int
	if err := e.Query(ctx, func(rows *sql.Rows) error { return rows.Scan(&packet) }, PacketLimitQuery); err != nil {
		return i.WrapError("read max_allowed_packet", err)
	}
	if limit := packet - messageOverhead; size > limit {
		return fmt.Errorf("%w: %d bytes, limit %d; raise the server's max_allowed_packet", store.ErrMessageTooLarge, size, limit)
	}
	return nil
}
