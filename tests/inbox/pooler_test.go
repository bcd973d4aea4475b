package inbox_test

import (
	"context"
	"database/sql"
	"encoding/hex"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/backends"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// sentStatement is a statement with arguments that a store has sent outside a transaction.
type sentStatement struct {
	method string
	sql    string

	// args are in PostgreSQL's text format.
	args [][]byte
}

// statementRecorder is a pgx.QueryTracer.
type statementRecorder struct {
	method string
	sent   []sentStatement
}

func (r *statementRecorder) TraceQueryStart(ctx context.Context, conn *pgx.Conn, data pgx.TraceQueryStartData) context.Context {
	statement := sentStatement{method: r.method, sql: data.SQL}
	for _, arg := range data.Args {
		switch arg := arg.(type) {
		case pgx.QueryResultFormatsByOID: // It is an option, and not an argument.
		case nil:
			statement.args = append(statement.args, nil)
		case []byte:
			statement.args = append(statement.args, hex.AppendEncode([]byte(`\x`), arg))
		default:
			statement.args = append(statement.args, fmt.Append([]byte{}, arg))
		}
	}
	if isIdle := conn.PgConn().TxStatus() == 'I'; isIdle && len(statement.args) > 0 {
		r.sent = append(r.sent, statement)
	}
	return ctx
}

func (*statementRecorder) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}

// recordWorker calls the methods that producers and workers use outside a transaction.
func (r *statementRecorder) recordWorker(t *testing.T, pool *sql.DB, keys store.Store, message store.NewMessage) {
	t.Helper()
	ctx := t.Context()
	e := store.Executor{Conn: pool, Logger: logger.Discard}
	messages := keys.Inbox()
	groups := messages.(store.InboxGroups)
	id := message.MessageID
	now := time.Now()
	schedule := store.Schedule{RunAt: now, SafeUntil: now}
	ordered := message
	ordered.OrderingKey = "customer"
	reservation := store.Reservation{MessageID: id, From: now, Until: now}
	completion := store.Completion{ReceivedMessage: store.ReceivedMessage{MessageID: id, ReceivedAt: now}, Digest: id.BodyHash[:]}

	call := func(method string, send func() error) {
		r.method = method
		requireNoError(t, send())
	}
	call("Add", func() error { return messages.Add(ctx, e, message) })
	call("Add", func() error { return messages.Add(ctx, e, ordered) })
	call("AddDeadLetter", func() error { return messages.AddDeadLetter(ctx, e, message, "1") })
	for sources := range 8 {
		call("Due", func() error { return errorOf(messages.Due(ctx, e, make([]string, sources+1), 1)) })
	}
	call("Preallocate", func() error { return messages.Preallocate(ctx, e) })
	call("Reserve", func() error { return errorOf(messages.Reserve(ctx, e, id, now, now)) })
	call("Release", func() error { return errorOf(messages.Release(ctx, e, store.DueMessage{MessageID: id}, now)) })
	call("Read", func() error { return errorOf(messages.Read(ctx, e, id)) })
	call("Reschedule", func() error { return errorOf(messages.Reschedule(ctx, e, id, now, schedule, "1")) })
	call("Head", func() error { return errorOf(messages.Head(ctx, e, ordered.Sequence(), 1)) })
	call("IsOtherRunning", func() error { return errorOf(messages.IsOtherRunning(ctx, e, ordered.Sequence(), id.EventID)) })
	call("Hold", func() error { return errorOf(messages.Hold(ctx, e, id, now, schedule)) })
	call("ShortenHold", func() error { return messages.ShortenHold(ctx, e, id.Key, time.Second) })
	call("Resume", func() error { return messages.Resume(ctx, e, id.Key, now) })
	call("EndBackoff", func() error { return messages.EndBackoff(ctx, e, id.Key) })
	call("ClearPosition", func() error { return messages.ClearPosition(ctx, e, id) })
	call("Get", func() error { return errorOf(keys.Get(ctx, e, id.Key)) })
	call("ReserveGroup", func() error {
		return errorOf(groups.ReserveGroup(ctx, e, []store.Reservation{reservation, reservation}))
	})
	call("ReserveGroup with a lookup", func() error {
		withLookup := reservation
		withLookup.LookUpKey = true
		return errorOf(groups.ReserveGroup(ctx, e, []store.Reservation{withLookup, withLookup}))
	})
	call("CompleteGroup", func() error { return errorOf(groups.CompleteGroup(ctx, e, []store.Completion{completion})) })
	call("Delete", func() error { return messages.Delete(ctx, e, id) })
}

func errorOf[T any](_ T, err error) error { return err }

// Behind a pooler, lib/pq can send the arguments of one statement to the server connection that has just prepared another.
// This test makes every such mistake, also between two tables, and between the statements for ASCII and for other text.
func TestMixedUpArgumentsLoseNoMessage(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	dsn := gormtest.DSN(t)
	config, err := pgx.ParseConfig(dsn)
	requireNoError(t, err)
	recorder := &statementRecorder{}
	config.Tracer = recorder
	pool := stdlib.OpenDB(*config)
	defer pool.Close()

	tables := []string{"idempotency_keys", "other_keys"}
	for _, table := range tables {
		requireNoError(t, migrations.Up(t.Context(), pool, migrations.WithTable(table), migrations.WithInbox()))
	}
	recorder.sent = nil
	for _, table := range tables {
		keys, err := backends.New(store.Table{Name: table}).For("postgres")
		requireNoError(t, err)
		for _, id := range []string{"1", "größe"} {
			message := store.NewMessage{Retention: time.Hour}
			message.Key = store.Key{Source: "1", EventID: id} // "1" is also a valid number, boolean and JSON value.
			recorder.recordWorker(t, pool, keys, message)
		}
	}

	conn, err := pgx.Connect(t.Context(), dsn)
	requireNoError(t, err)
	defer conn.Close(t.Context())
	for _, prepared := range recorder.sent {
		for _, intended := range recorder.sent {
			isMixedUp := prepared.sql != intended.sql && len(prepared.args) == len(intended.args)
			if !isMixedUp || !mustRejectMixUp(prepared, intended) {
				continue
			}
			if result := conn.PgConn().ExecParams(t.Context(), prepared.sql, intended.args, nil, nil, nil).Read(); result.Err == nil {
				t.Errorf("a statement of %s accepted the arguments of another, from %s", prepared.method, intended.method)
			}
		}
	}
}

// mustRejectMixUp reports whether a message could be lost if the prepared statement ran instead of the intended one.
func mustRejectMixUp(prepared, intended sentStatement) bool {
	removes := prepared.method == "Delete" || prepared.method == "ClearPosition"
	isAcknowledged := strings.HasPrefix(intended.sql, "INSERT")
	return removes || isAcknowledged
}
