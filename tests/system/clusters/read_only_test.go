package clusters_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/mysql"
)

// Another node aborts a transaction after its query. Galera reports that to the next statement. If that is ROLLBACK, a
// READ ONLY transaction would leave its session read-only.
func testWritableAfterAbortedRead(t *testing.T, c cluster) {
	keys := mysql.New(store.Table{Name: "idempotency_keys"})
	const lockCounter = "SELECT total FROM counters LOCK IN SHARE MODE"

	for name, test := range map[string]struct {
		conflict string
		read     func(t *testing.T, db *gorm.DB, abort func())
	}{
		"poll": {
			conflict: "DELETE FROM idempotency_keys_inbox",
			read: func(t *testing.T, db *gorm.DB, abort func()) {
				e := store.Executor{Conn: poolOf(t, db), Logger: afterSelect{Interface: logger.Discard, run: abort}}
				_, err := keys.Inbox().Due(t.Context(), e, []string{source}, 1)
				requireNoError(t, err)
			},
		},
		"lookup during a schema change": {
			conflict: "ALTER TABLE idempotency_keys COMMENT 'changed'",
			read: func(t *testing.T, db *gorm.DB, abort func()) {
				db = db.Session(&gorm.Session{Logger: afterSelect{Interface: logger.Discard, run: abort}})
				_, _ = idempotency.Lookup(t.Context(), db, source, "missing")
			},
		},
		"cancelled context": {
			conflict: "UPDATE counters SET total = 1",
			read: func(t *testing.T, db *gorm.DB, abort func()) {
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				requireNoError(t, keys.RunInTx(ctx, poolOf(t, db), store.ReadOnly, func(tx gorm.ConnPool) error {
					_, err := tx.ExecContext(ctx, lockCounter)
					requireNoError(t, err)
					abort()
					cancel()
					return poolOf(t, db).PingContext(t.Context()) // It waits until database/sql has rolled back.
				}))
			},
		},
		"second query": {
			conflict: "UPDATE counters SET total = 1",
			read: func(t *testing.T, db *gorm.DB, abort func()) {
				assertTransient(t, keys.RunInTx(t.Context(), poolOf(t, db), store.ReadOnly, func(tx gorm.ConnPool) error {
					_, err := tx.ExecContext(t.Context(), lockCounter)
					requireNoError(t, err)
					abort()
					_, err = tx.ExecContext(t.Context(), lockCounter)
					return err
				}))
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			nodes := c.openWithMessage(t)
			reader := nodes[0]
			poolOf(t, reader).SetMaxOpenConns(1)
			monitor := c.connect(t, idempotency.Config{})[0]

			aborted := false
			test.read(t, reader, func() {
				requireNoError(t, nodes[1].Exec(test.conflict).Error)
				catchUp(t, monitor)
				aborted = true
			})
			if !aborted {
				t.Fatal("the conflicting statement has not run")
			}
			requireNoError(t, increment(reader))
		})
	}
}

// openWithMessage is like open, but also creates an inbox with a due message.
func (c cluster) openWithMessage(t *testing.T) []*gorm.DB {
	t.Helper()
	nodes := c.openWithInbox(t)
	in, err := inbox.New(nodes[0], inbox.Config{})
	requireNoError(t, err)
	requireNoError(t, in.Add(nodes[0], inbox.Message{Source: source, ID: "due"}))
	catchUp(t, nodes...)
	return nodes
}

// afterSelect is a logger that calls run when a query has finished.
type afterSelect struct {
	logger.Interface

	run func()
}

func (l afterSelect) Trace(_ context.Context, _ time.Time, describe func() (string, int64), _ error) {
	if statement, _ := describe(); strings.Contains(statement, "SELECT") {
		l.run()
	}
}
