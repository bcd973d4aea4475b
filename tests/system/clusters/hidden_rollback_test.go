package clusters_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
)

// MariaDB drops the error of a conflict that arrives while it prepares a SELECT. These tests use the default DSN, with
// which the driver prepares every statement that has arguments.

// wide marks a statement whose description does not fit into a socket's buffer. The server is therefore still preparing
// it for as long as the client does not read.
const wide = "/* wide */"

var (
	wideColumns = strings.Repeat(", total AS "+strings.Repeat("x", 250), 4000) + wide
	wideSelect  = "SELECT id" + wideColumns + " FROM counters WHERE id = ?"
)

func drain(db *gorm.DB, query string, args ...any) error {
	return db.Raw(query, args...).Find(new([]map[string]any)).Error
}

// wideStep is what a handler does between its two writes. db is the application's handle.
type wideStep func(db, tx *gorm.DB, event string) error

func readWide(_, tx *gorm.DB, _ string) error { return drain(tx, wideSelect, 1) }

var wideSteps = map[string]wideStep{
	"locking read": func(_, tx *gorm.DB, _ string) error { return drain(tx, wideSelect+" FOR UPDATE", 1) },
	"Exec":         func(_, tx *gorm.DB, _ string) error { return tx.Exec(wideSelect, 1).Error },
	"WITH":         func(_, tx *gorm.DB, _ string) error { return drain(tx, "WITH one AS (SELECT 1) "+wideSelect, 1) },
	"store":        func(db, _ *gorm.DB, _ string) error { return drain(db, wideSelect, 1) },
	"store with PrepareStmt": func(db, _ *gorm.DB, _ string) error {
		return drain(db.Session(&gorm.Session{PrepareStmt: true}), wideSelect, 1)
	},
	"store's transaction": func(db, _ *gorm.DB, _ string) error {
		return db.Transaction(func(own *gorm.DB) error { return drain(own, wideSelect, 1) })
	},
	"ignored error": func(_, tx *gorm.DB, _ string) error {
		_ = drain(tx, wideSelect, 1)
		return nil
	},
	"function that writes": func(_, tx *gorm.DB, event string) error {
		if err := drain(tx, "SELECT add_order(?)"+wideColumns+" FROM counters", event); err != nil {
			return err
		}
		return tx.Exec("DELETE FROM orders WHERE event = ? AND author = 'function' LIMIT 1", event).Error
	},
	"skip without its own write": func(_, tx *gorm.DB, event string) error {
		found := tx.Raw("SELECT event"+wideColumns+" FROM counters, orders WHERE event = ?", event).Find(new([]map[string]any))
		if found.Error == nil && found.RowsAffected == 0 {
			return idempotency.ErrSkip
		}
		return found.Error
	},
	"write": func(_, tx *gorm.DB, _ string) error {
		return tx.Exec("UPDATE counters SET total = 0 WHERE id IN ?"+wide, slices.Repeat([]int{0}, 50000)).Error
	},
}

// writeAround returns a handler that calls step between two writes.
func writeAround(event string, step func(*gorm.DB) error) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		for _, next := range []func(*gorm.DB) error{createOrder(event, "first"), increment, step, createOrder(event, "second")} {
			if err := next(tx); err != nil {
				return err
			}
		}
		return nil
	}
}

// deliverFunc makes one attempt to process an event.
type deliverFunc func(db *gorm.DB, event string, work func(*gorm.DB) error) error

// deliveries has every way to run a handler in a transaction that the library begins.
func deliveries() map[string]deliverFunc {
	all := map[string]deliverFunc{"inbox": viaInbox}
	for _, name := range []string{"Do", "DoBatch", "Handler"} {
		all[name] = func(db *gorm.DB, event string, work func(*gorm.DB) error) error {
			return entryPoints[name](db, event, "", work).err
		}
	}
	return all
}

// joinedDeliveries has every way to run a handler in the caller's transaction.
func joinedDeliveries() map[string]deliverFunc {
	all := map[string]deliverFunc{}
	for _, name := range []string{"Do", "DoBatch"} {
		all[name+" in a transaction"] = func(db *gorm.DB, event string, work func(*gorm.DB) error) error {
			return db.Transaction(func(caller *gorm.DB) error { return entryPoints[name](caller, event, "", work).err })
		}
	}
	return all
}

var quickRetries = inbox.Config{
	MaxAttempts:  1000,
	Backoff:      func(int) time.Duration { return 10 * time.Millisecond },
	PollInterval: 50 * time.Millisecond,
}

// viaInbox adds a message, and runs workers until it is gone.
func viaInbox(db *gorm.DB, event string, work func(*gorm.DB) error) error {
	in, err := inbox.New(db, quickRetries)
	if err != nil {
		return err
	}
	in.Handle(source, func(tx *gorm.DB, _ inbox.Message) error { return work(tx) })
	if err := in.Add(db, inbox.Message{Source: source, ID: event}); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	for {
		_ = in.RunOnce(ctx) // A failed attempt leaves the message pending.
		var pending int64
		if err := db.WithContext(ctx).Table("idempotency_keys_inbox").Count(&pending).Error; err != nil || pending == 0 {
			return err
		}
	}
}

// retryConflict calls attempt again if it fails, which must be with a conflict.
func retryConflict(t *testing.T, attempt func() error) {
	t.Helper()
	if err := attempt(); err != nil {
		assertTransient(t, err)
		requireNoError(t, attempt())
	}
}

// conflictAtWideStatement runs deliver, and makes conflict abort its transaction on node while that prepares a wide statement.
func (w *wire) conflictAtWideStatement(t *testing.T, node *gorm.DB, deliver func(), conflict func() error) {
	t.Helper()
	var background sync.WaitGroup
	defer background.Wait()
	overtake(t, func(pause func()) {
		w.beforePrepare(func(conn *wireConn, statement string) {
			if strings.Contains(statement, wide) {
				conn.afterRead = pause
			}
		})
		deliver()
	}, func() {
		background.Go(func() { // A schema change waits for the rollback.
			if err := conflict(); err != nil {
				t.Error(err)
			}
		})
		eventually(t, func() error {
			return node.Raw("SELECT ID FROM information_schema.PROCESSLIST WHERE COMMAND = 'Killed'").Row().Scan(new(int))
		})
	})
}

func testConflictWhilePreparing(t *testing.T, c cluster) {
	nodes := c.openWithInbox(t)
	requireNoError(t, nodes[0].Exec(`CREATE FUNCTION add_order(name TEXT) RETURNS INT MODIFIES SQL DATA
		BEGIN INSERT INTO orders (event, author) VALUES (name, 'function'); RETURN 1; END`).Error)
	update := func(string) error { return increment(nodes[1]) }
	events := 0
	run := func(name string, open poolType, deliver deliverFunc, step wideStep, conflict func(event string) error) {
		t.Run(name, func(t *testing.T) {
			events++
			event := fmt.Sprint("event ", events)
			var w wire
			db := w.connect(t, dsnOf(nodes[0]), open)
			work := writeAround(event, func(tx *gorm.DB) error { return step(db, tx, event) })
			var err error
			w.conflictAtWideStatement(t, nodes[0], func() { err = deliver(db, event, work) }, func() error { return conflict(event) })
			if err != nil {
				assertTransient(t, err)
				catchUp(t, nodes[0])
				requireNoError(t, deliver(db, event, work))
			}
			assertOrders(t, nodes, event, "first", "second")
			assertOnAllNodes(t, nodes, "SELECT COUNT(*) FROM idempotency_keys WHERE event_id = '"+event+"'", 1)
		})
	}

	ways := deliveries()
	for pool, open := range poolTypes {
		for name, deliver := range ways {
			run(pool+"/"+name, open, deliver, readWide, update)
		}
	}
	for name, step := range wideSteps {
		run(name, plainPool, ways["Do"], step, update)
	}
	run("store on a custom pool", poolTypes["custom pool"], ways["Do"], wideSteps["store"], update)
	run("duplicate on another node", plainPool, ways["Do"], readWide, func(event string) error {
		return ways["Do"](nodes[1], event, writeAround(event, readCounter))
	})
	run("schema change on the same node", plainPool, viaInbox, readWide, func(string) error {
		return nodes[0].Exec("ALTER TABLE orders COMMENT 'changed'").Error
	})
}

func readCounter(db *gorm.DB) error { return db.First(new(Counter), 1).Error }

// The library's own queries are too small to be held up, so this test rolls back in the server's place. Each pool is new,
// which covers the queries of a first call.
func testRollbackAtEachPreparedQuery(t *testing.T, c cluster) {
	nodes := c.openWithInbox(t)
	nothing := func(*gorm.DB) error { return nil }
	batchWith := func(duplicate string, opts ...idempotency.Option) deliverFunc {
		requireNoError(t, viaDo(nodes[0], duplicate, "", nothing).err)
		return func(db *gorm.DB, event string, work func(*gorm.DB) error) error {
			events := []idempotency.Event{{ID: duplicate}, {ID: event}}
			_, err := idempotency.DoBatch(db, source, events, func(tx *gorm.DB, _ []idempotency.Event) error { return work(tx) }, opts...)
			return err
		}
	}
	batch := batchWith("stored")
	unlessMissing := func(err error) error {
		if errors.Is(err, idempotency.ErrKeyNotFound) {
			return nil
		}
		return err
	}
	in, err := inbox.New(nodes[0], inbox.Config{})
	requireNoError(t, err)
	operations := map[string]func(tx *gorm.DB, id string) error{
		"Do":        func(tx *gorm.DB, id string) error { return viaDo(tx, id, "", readCounter).err },
		"duplicate": func(tx *gorm.DB, _ string) error { return viaDo(tx, "stored", "", nothing).err },
		"DoBatch":   func(tx *gorm.DB, id string) error { return batch(tx, id, nothing) },
		"Add": func(tx *gorm.DB, id string) error {
			return in.Add(tx, inbox.Message{Source: source, ID: id, OrderingKey: "key"})
		},
		"Forget": func(tx *gorm.DB, id string) error {
			return unlessMissing(idempotency.Forget(t.Context(), tx, source, id))
		},
		"Lookup": func(tx *gorm.DB, id string) error {
			_, err := idempotency.Lookup(t.Context(), tx, source, id)
			return unlessMissing(err)
		},
		"Replay": func(tx *gorm.DB, _ string) error {
			_, err := idempotency.Replay(tx, source, "stored", nil)
			return err
		},
	}
	places := map[string]deliverFunc{
		"batch":              batchWith("also stored"),
		"serializable batch": batchWith("also stored", idempotency.WithTxOptions(&sql.TxOptions{Isolation: sql.LevelSerializable})),
		"transaction":        func(db *gorm.DB, _ string, work func(*gorm.DB) error) error { return db.Transaction(work) },
	}

	for pool, open := range poolTypes {
		for place, deliver := range places {
			for name, operation := range operations {
				onlyReads := name == "Lookup" || name == "Replay"
				if place == "transaction" && !onlyReads {
					continue // See testOnlyPreparingCallersAreRejected.
				}
				t.Run(pool+"/"+name+" in a "+place, func(t *testing.T) {
					rollBackAtEachQuery(t, nodes[0], open, func(db *gorm.DB, position int) {
						event := fmt.Sprint(pool, place, name, position)
						work := writeAround(event, func(tx *gorm.DB) error { return operation(tx, "inner "+event) })
						retryConflict(t, func() error { return deliver(db, event, work) })
						assertOrders(t, nodes, event, "first", "second")
					})
				})
			}
		}
	}
}

// rollBackAtEachQuery calls test with a new pool for each SELECT that it prepares, and ends the transaction at that one.
func rollBackAtEachQuery(t *testing.T, node *gorm.DB, open poolType, test func(db *gorm.DB, position int)) {
	t.Helper()
	for position := int32(1); ; position++ {
		var w wire
		var prepared atomic.Int32
		w.beforePrepare(func(conn *wireConn, statement string) {
			if !strings.HasPrefix(statement, "SELECT") || prepared.Add(1) != position {
				return
			}
			if err := conn.rollBack(); err != nil {
				t.Error(err)
			}
		})
		test(w.connect(t, dsnOf(node), open), int(position))
		if prepared.Load() < position {
			return
		}
	}
}

// singleServer returns the DSN of a MariaDB server outside any cluster, with the tables of a handler.
func singleServer(t *testing.T) string {
	t.Helper()
	server, err := mysqlserver.Start()
	requireNoError(t, err)
	t.Cleanup(func() { requireNoError(t, server.Stop()) })
	dsn, err := server.Create()
	requireNoError(t, err)
	createTables(t, new(wire).connect(t, dsn, plainPool))
	return dsn
}

func testQueriesAreCheckedPerPool(t *testing.T, c cluster) {
	galera := dsnOf(c.open(t)[0])
	plugin := idempotency.New(idempotency.Config{Isolation: sql.LevelReadCommitted})
	for _, test := range []struct {
		name, dsn, table string
		open             poolType
		want             int32
	}{
		{name: "default DSN", dsn: galera, table: "counters", open: plainPool, want: 3}, // one read and two writes
		{name: "pool that rewrites queries", dsn: galera, table: "tenant_counters", open: poolTypes["custom pool"], want: 1},
		{name: "interpolateParams", dsn: galera + interpolateParams, table: "counters", open: wrappedPool},
		{name: "single server", dsn: singleServer(t), table: "counters", open: plainPool},
	} {
		var w wire
		db := w.connectWith(t, test.dsn, test.open, plugin)
		requireNoError(t, viaDo(db, test.name, "", writeAround(test.name, func(tx *gorm.DB) error {
			return errors.Join(readCounter(tx.Table(test.table)), drain(tx, "SELECT 1"))
		})).err)
		if got := w.checks.Load(); got != test.want {
			t.Errorf("%s: got %d checks, want %d", test.name, got, test.want)
		}
	}
}

// database/sql closes a transaction's statements when it ends, so this test counts them while it is open.
func testCheckedStatementsAreClosed(t *testing.T, c cluster) {
	const openStatements = `SELECT CAST(SUM(IF(VARIABLE_NAME = 'COM_STMT_PREPARE', 1, -1) * VARIABLE_VALUE) AS SIGNED)
		FROM information_schema.SESSION_STATUS WHERE VARIABLE_NAME IN ('COM_STMT_PREPARE', 'COM_STMT_CLOSE')`
	const query = "SELECT seq FROM seq_1_to_20000 WHERE seq > ?"
	db := new(wire).connect(t, dsnOf(c.open(t)[0]), wrappedPool)
	for name, read := range map[string]func(*gorm.DB) error{
		"all rows":     func(tx *gorm.DB) error { return drain(tx, query, 0) },
		"locking read": func(tx *gorm.DB) error { return drain(tx, query+" FOR UPDATE", 0) },
		"first row":    func(tx *gorm.DB) error { return tx.Raw(query, 0).Row().Scan(new(int)) },
		"Exec":         func(tx *gorm.DB) error { return tx.Exec(query, 0).Error },
		"query while rows are open": func(tx *gorm.DB) error {
			rows, err := tx.Raw(query, 0).Rows()
			if err != nil {
				return err
			}
			defer rows.Close()
			return errors.Join(readCounter(tx), rows.Err())
		},
		"failed query": func(tx *gorm.DB) error {
			if drain(tx, query, 0, "too many") == nil {
				return errors.New("the query succeeded")
			}
			return nil
		},
	} {
		var open int
		requireNoError(t, viaDoBatch(db, name, "", func(tx *gorm.DB) error {
			return errors.Join(read(tx), tx.Raw(openStatements).Scan(&open).Error)
		}).err)
		if open != 0 {
			t.Errorf("%s: got %d open statements, want 0", name, open)
		}
	}
}

func testChecksKeepRowCounts(t *testing.T, c cluster) {
	const page = "SELECT SQL_CALC_FOUND_ROWS seq FROM seq_1_to_100 LIMIT ?"
	dsn := dsnOf(c.open(t)[0])
	for name, open := range poolTypes {
		var total, pages, changed int
		requireNoError(t, viaDo(new(wire).connect(t, dsn, open), name, "", func(tx *gorm.DB) error {
			return errors.Join(
				drain(tx, page, 5), tx.Raw("SELECT FOUND_ROWS()").Scan(&total).Error,
				drain(tx, page, 5), tx.Raw("SELECT found_rows() DIV ?", 5).Scan(&pages).Error,
				tx.Exec("UPDATE counters SET total = total + ?", 1).Error, tx.Raw("SELECT ROW_COUNT() + ?", 0).Scan(&changed).Error,
			)
		}).err)
		if total != 100 || pages != 20 || changed != 1 {
			t.Errorf("%s: got %d rows, %d pages and %d changes, want 100, 20 and 1", name, total, pages, changed)
		}
	}
}
