package clusters_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"testing"

	mysqldriver "github.com/go-sql-driver/mysql"
	"gorm.io/driver/mysql"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
)

// Attachment is a row whose size an event determines.
type Attachment struct {
	ID      uint
	Event   string `gorm:"size:64"`
	Content []byte
}

func attach(tx *gorm.DB, events []idempotency.Event) error {
	for _, event := range events {
		if err := tx.Create(&Attachment{Event: event.ID, Content: event.Body}).Error; err != nil {
			return err
		}
	}
	return nil
}

func testTransactionTooLarge(t *testing.T, c cluster) {
	const limit = 1 << 20
	nodes := c.open(t)
	db := nodes[0]
	requireNoError(t, db.AutoMigrate(&Attachment{}))
	limitTransactionSize(t, db, limit)
	eventsOfSize := func(prefix string, count, size int) []idempotency.Event {
		events := make([]idempotency.Event, count)
		for i := range events {
			events[i] = idempotency.Event{ID: fmt.Sprint(prefix, i), Body: []byte(strings.Repeat("x", size))}
		}
		return events
	}
	assertCounts := func(err error) {
		t.Helper()
		if got := idempotency.Decide(err); got != idempotency.Retry || errors.Is(err, idempotency.ErrOutcomeUnknown) {
			t.Errorf("got %s for %v, want a rollback that counts as an attempt", got, err)
		}
	}

	_, err := idempotency.DoBatch(db, source, eventsOfSize("ordered", 30, limit/10), attach, idempotency.WithStrictOrder())
	requireNoError(t, err)

	oversized := eventsOfSize("oversized", 1, 2*limit)
	mixed := append(eventsOfSize("small", 3, 1), oversized[0])
	mixed = append(mixed, eventsOfSize("later", 3, 1)...)
	results, _ := idempotency.DoBatch(db, source, mixed, attach)
	assertCounts(results[3].Err)

	attachOversized := func(tx *gorm.DB) error { return attach(tx, oversized) }
	_, err = idempotency.Do(db, source, "single", nil, attachOversized)
	assertCounts(err)
	assertCounts(db.Transaction(attachOversized))

	assertOnAllNodes(t, nodes, "SELECT CONCAT(COUNT(*), ' ', COUNT(DISTINCT event)) FROM attachments", "36 36")
	assertOnAllNodes(t, nodes, "SELECT COUNT(*) FROM idempotency_keys", 36)
	assertSessionsUnchanged(t, db)
}

// limitTransactionSize lowers a node's limit until the test ends.
func limitTransactionSize(t *testing.T, db *gorm.DB, bytes int) {
	t.Helper()
	const variable = "/*!80000 group_replication_transaction_size_limit*/ /*M! wsrep_max_ws_size*/"
	requireNoError(t, db.Exec(fmt.Sprint("SET GLOBAL ", variable, " = ", bytes)).Error)
	t.Cleanup(func() { requireNoError(t, db.Exec("SET GLOBAL "+variable+" = DEFAULT").Error) })
}

// A member that leaves its group during COMMIT returns the same error as for a transaction that is too large. That
// moment cannot be chosen, so a pool imitates it.
func testMemberLeavesDuringCommit(t *testing.T, c cluster) {
	node := c.open(t)[0]
	t.Cleanup(func() { requireNoError(t, node.Exec("SET GLOBAL read_only = OFF").Error) })
	deliver := func(event string, end func(*sql.Tx) error) {
		pool := leavingPool{DB: poolOf(t, node), end: &end}
		db, err := gorm.Open(mysql.New(mysql.Config{Conn: pool}), &gorm.Config{Logger: logger.Discard})
		requireNoError(t, err)
		requireNoError(t, db.Use(idempotency.New(idempotency.Config{Isolation: sql.LevelReadCommitted})))
		if err := viaDo(db, event, "a", createOrder(event, "a")).err; !errors.Is(err, idempotency.ErrOutcomeUnknown) {
			t.Errorf("%s: got %v, want an unknown outcome", event, err)
		}
	}
	deliver("committed by the group", (*sql.Tx).Commit)
	deliver("unknown to a member that has left", func(tx *sql.Tx) error {
		requireNoError(t, tx.Rollback())
		_, err := poolOf(t, node).ExecContext(t.Context(), "SET GLOBAL super_read_only = ON")
		return err
	})
}

// leavingPool begins transactions whose Commit calls end, and then fails with error 3100.
type leavingPool struct {
	*sql.DB

	end *func(*sql.Tx) error // A pool must be comparable.
}

func (p leavingPool) BeginTx(ctx context.Context, options *sql.TxOptions) (gorm.ConnPool, error) {
	tx, err := p.DB.BeginTx(ctx, options)
	return &leavingTx{Tx: tx, end: *p.end}, err
}

type leavingTx struct {
	*sql.Tx

	end func(*sql.Tx) error
}

func (tx *leavingTx) Commit() error {
	if err := tx.end(tx.Tx); err != nil {
		return err
	}
	return &mysqldriver.MySQLError{Number: 3100, Message: "Error on observer while running replication hook 'before_commit'."}
}
