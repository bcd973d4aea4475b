package mysql

import (
	"bytes"
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// inbox implements store.Inbox.
type inbox struct {
	sqlbase.Inbox

	keys *Store
}

// Inbox implements store.Store.
func (s *Store) Inbox() store.Inbox {
	name := s.table.Inbox().QuotedWith(s.QuoteIdent)
	return inbox{keys: s, Inbox: sqlbase.Inbox{
		Table:            s.table.Inbox(),
		Name:             name,
		RunInTx:          s.RunInTx,
		Now:              now,
		EndOfTick:        now,
		FromNow:          expiry,
		DeadHint:         " FORCE INDEX (dead)",
		DeadOfSourceHint: " FORCE INDEX (due)",
		OrderHint:        orderHint,
		RunningHint:      " FORCE INDEX (running)",
		NextSource:       "SELECT MIN(source) FROM " + name + " FORCE INDEX (due) WHERE source > ?",
		Compare:          sqlbase.CompareEachColumn,
		Bounded:          adminSyntax{}.Bounded,
		IsMissingTable:   func(err error) bool { return hasNumber(recognize(err), erNoSuchTable) },
		RunAtEquals:      "run_at = ?",
		Concat:           func(a, b string) string { return "CONCAT(" + a + ", " + b + ")" },
		DueHint:          " FORCE INDEX (due)",
		SkipLocked:       forShareSkipLocked,
		AllowSkipLocked:  allowSkipLocked,
		ForUpdate:        " FOR UPDATE",
		DeleteByKey:      "DELETE m FROM " + name + " AS m" + sqlbase.ForcePrimaryKey,
		Inline:           guarded,
		Recognize:        recognize,
		IsMissingObject:  func(err error) bool { return isMissingObject(err) || hasNumber(recognize(err), erNoSuchIndex) },
		IsConflict:       isConflict,
	}}
}

// AddMessageStatement returns the upsert of a message into a quoted table, for use in a transaction. Its arguments are
// those of sqlbase.AddMessageArgs, followed by the position if the message has an ordering key.
func AddMessageStatement(table string, message store.NewMessage) string {
	return upsertMessage(table, message, "0")
}

// AutocommitAddMessageStatement is AddMessageStatement for use outside a transaction. On a connection without
// autocommit, where the message would never be committed, it fails with erNullValue.
func AutocommitAddMessageStatement(table string, message store.NewMessage) string {
	return upsertMessage(table, message, "IF(@@autocommit, 0, NULL)")
}

const erNullValue errorNumber = 1048

// upsertMessage assigns run_at last, because each assignment sees the results of those before it. It keeps the position of
// a dead letter, which a snapshot may have hidden from NextPositionQuery.
func upsertMessage(table string, message store.NewMessage, attempts string) string {
	orderValues := ", NULL, NULL"
	var setOrder string
	if message.OrderingKey != "" {
		orderValues = ", ?, ?"
		setOrder = `
  ordering_position = IF(run_at IS NULL AND (ordering_position IS NULL OR ordering_key <> VALUES(ordering_key)), VALUES(ordering_position), ordering_position),
  ordering_key = IF(run_at IS NULL, VALUES(ordering_key), ordering_key),`
	}
	return "INSERT INTO " + table + store.MessageColumns + `
VALUES (?, ?, ?, ` + now + `, FALSE, ` + attempts + `, 0, ` + now + `, ` + expiry + `, '', ?, ?` + orderValues + `)
ON DUPLICATE KEY UPDATE attempts = IF(run_at IS NULL, 0, attempts), pauses = IF(run_at IS NULL, 0, pauses),
  safe_until = IF(run_at IS NULL, VALUES(safe_until), safe_until), header = IF(run_at IS NULL, VALUES(header), header),
  failed_at = IF(run_at IS NULL, NULL, failed_at), last_error = IF(run_at IS NULL, '', last_error),` + setOrder + `
  run_at = COALESCE(run_at, ` + now + `)`
}

// NextPositionQuery returns the query for the position of a new message in a quoted table. As a part of the INSERT it would
// lock the gap that it reads, and two producers would deadlock.
func NextPositionQuery(table string, message store.NewMessage) (query string, args []any) {
	query = `SELECT COALESCE(
  (SELECT MIN(ordering_position) FROM ` + table + sqlbase.ForcePrimaryKey + ` WHERE ordering_key = ? AND source = ? AND event_id = ?),
  GREATEST(TIMESTAMPDIFF(MICROSECOND, '1970-01-01', ` + now + `), 1 + COALESCE((SELECT ordering_position FROM ` + table + orderHint + `
    WHERE ordering_key = ? AND source = ? ORDER BY ordering_position DESC LIMIT 1), 0)))`
	return query, []any{message.OrderingKey, message.Source, message.EventID, message.OrderingKey, message.Source}
}

const orderHint = " FORCE INDEX (ordering)"

// addArgs returns the arguments of AddMessageStatement.
func (i inbox) addArgs(ctx context.Context, e store.Executor, message store.NewMessage) ([]any, error) {
	args := sqlbase.AddMessageArgs(message)
	if message.OrderingKey == "" {
		return args, nil
	}
	var position int64
	query, queryArgs := NextPositionQuery(i.Name, message)
	err := e.Query(ctx, func(rows *sql.Rows) error { return rows.Scan(&position) }, query, queryArgs...)
	return append(args, position), err
}

// Add implements store.Inbox. A provider is waiting, so on a pool it does without the three round trips of a transaction.
func (i inbox) Add(ctx context.Context, e store.Executor, message store.NewMessage) error {
	if err := i.checkPacketLimit(ctx, e, message.Payload); err != nil {
		return err
	}
	if pool, isPool := e.Conn.(*sql.DB); isPool {
		return i.WrapError("add the message", i.addOnPool(ctx, e, pool, message))
	}
	err := i.RunInTx(ctx, e.Conn, store.ReadWrite, func(tx gorm.ConnPool) error {
		e.Conn = tx
		return i.addInTx(ctx, e, message)
	})
	return i.WrapError("add the message", err)
}

func (i inbox) addOnPool(ctx context.Context, e store.Executor, pool *sql.DB, message store.NewMessage) error {
	conn, err := pool.Conn(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	e.Conn = conn

	args, err := i.addArgs(ctx, e, message)
	if err == nil {
		_, err = e.Exec(ctx, AutocommitAddMessageStatement(i.Name, message), args...)
	}
	if lacksAutocommit := hasNumber(recognize(err), erNullValue); lacksAutocommit { // The statement has begun a transaction.
		_, err = e.Exec(ctx, AddMessageStatement(i.Name, message), args...)
		if err == nil {
			_, err = e.Exec(ctx, "COMMIT")
		}
	}
	if err != nil && !i.keys.IsMock() {
		// The connection may be left in that transaction, or lead to a server that has become read-only.
		_ = conn.Raw(func(any) error { return driver.ErrBadConn })
	}
	return err
}

// AddJoined implements store.Inbox.
func (i inbox) AddJoined(ctx context.Context, e store.Executor, message store.NewMessage) error {
	if err := i.keys.checkJoinedWrite(ctx, e); err != nil {
		return i.WrapError("add the message", err)
	}
	if err := i.checkPacketLimit(ctx, e, message.Payload); err != nil {
		return err
	}
	return i.WrapError("add the message", i.addInTx(ctx, e, message))
}

func (i inbox) addInTx(ctx context.Context, e store.Executor, message store.NewMessage) error {
	args, err := i.addArgs(ctx, e, message)
	if err != nil {
		return err
	}
	_, err = e.Exec(ctx, AddMessageStatement(i.Name, message), args...)
	return err
}

// AddDeadLetter implements store.Inbox.
func (i inbox) AddDeadLetter(ctx context.Context, e store.Executor, message store.NewMessage, lastError string) error {
	if err := i.checkPacketLimit(ctx, e, message.Payload); err != nil {
		return err
	}
	insert := "INSERT INTO " + i.Name + `
  (event_id, source, body_hash, running, attempts, pauses, received_at, failed_at, safe_until, header, body, last_error)
VALUES (?, ?, ?, FALSE, 0, 0, ` + now + `, ` + now + `, ` + expiry + `, ?, ?, ?)
ON DUPLICATE KEY UPDATE attempts = attempts`
	_, err := i.Write(ctx, e, insert, append(sqlbase.AddMessageArgs(message), lastError)...)
	return i.WrapError("add a dead letter", err)
}

// erNoSuchIndex means that a statement names an index that the migrations have not created yet.
const erNoSuchIndex errorNumber = 1176

const (
	// smallestPacket is the lowest max_allowed_packet that a server is likely to have.
	smallestPacket = 1 << 20

	// messageOverhead is room for a message's other columns, including its last error.
	messageOverhead = 16 << 10
)

// checkPacketLimit rejects a payload that may not fit into a packet. The server would close the connection, which looks
// like an outage and rolls back the caller's transaction.
func (i inbox) checkPacketLimit(ctx context.Context, e store.Executor, payload store.Payload) error {
	size := messageOverhead + len(payload.Header) + len(payload.Body)
	escapedSize := size + countEscapes(payload.Header) + countEscapes(payload.Body)
	if escapedSize <= smallestPacket {
		return nil
	}
	var limit int
	if err := e.Query(ctx, func(rows *sql.Rows) error { return rows.Scan(&limit) }, PacketLimitQuery); err != nil {
		return i.WrapError("read max_allowed_packet", err)
	}
	if escapedSize <= limit {
		return nil
	}
	probed, err := probeDriver(ctx, e)
	if err != nil {
		return i.WrapError("check the driver", err)
	}
	if probed.interpolates {
		size = escapedSize
	}
	if size > limit {
		return fmt.Errorf("%w: it needs up to %d bytes, and the server's max_allowed_packet is %d; raise that limit",
			store.ErrMessageTooLarge, size, limit)
	}
	return nil
}

// countEscapes returns the bytes that a string literal adds to data. That is how the driver sends it with interpolateParams.
func countEscapes(data []byte) (count int) {
	for _, escaped := range []byte("\x00\n\r\x1a'\"\\") {
		count += bytes.Count(data, []byte{escaped})
	}
	return count
}
