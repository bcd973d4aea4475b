package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"time"

	"gorm.io/gorm"
)

// bufferCase is a situation in which PostgreSQL's buffer accesses are counted.
type bufferCase struct {
	name string
	// measure creates the situation, and returns the buffers per message.
	measure func(bufferMeter) (float64, error)
}

// inboxSnapshot compares the buffer accesses per message with and without a long transaction, each on a new database.
func (b *bench) inboxSnapshot() (*table, error) {
	t := &table{Title: "Buffers during a long transaction", Columns: []string{"buffers per message", "÷ baseline"}}
	var measured []float64
	for _, c := range []bufferCase{
		{name: "baseline", measure: bufferMeter.baseline},
		{name: "after " + thousands(b.snapshotMessages) + " messages under a snapshot", measure: bufferMeter.underSnapshot},
	} {
		err := b.forEachPostgres([]condition{inboxLocal}, func(s *fixture) error {
			m := bufferMeter{size: b.size, orders: &s.orderCounter, db: s.libraries[0].db}
			if err := errors.Join(s.migrateInbox(), m.disableAutovacuum()); err != nil {
				return err
			}
			buffers, err := c.measure(m)
			if err != nil {
				return err
			}
			measured = append(measured, buffers)
			t.add(c.name, exactly(buffers), exactly(buffers/measured[0]))
			return nil
		})
		if err != nil {
			return nil, fmt.Errorf("%s: %w", c.name, err)
		}
	}
	return t, nil
}

const inboxTable = "idempotency_keys_inbox"

// bufferMeter sends every statement through one pool, whose connections keep their cached plans.
type bufferMeter struct {
	size
	orders *orderCounter
	db     *gorm.DB
}

// disableAutovacuum keeps the server from refreshing statistics, and from adding its own buffer accesses.
func (m bufferMeter) disableAutovacuum() (err error) {
	for _, name := range []string{inboxTable, "idempotency_keys", "orders"} {
		err = errors.Join(err, m.db.Exec("ALTER TABLE "+name+" SET (autovacuum_enabled = false)").Error)
	}
	return err
}

func (m bufferMeter) baseline() (float64, error) {
	if err := m.addAndAnalyze(max(m.smallBacklog, m.sampledMessages())); err != nil {
		return 0, err
	}
	return m.sample()
}

func (m bufferMeter) underSnapshot() (float64, error) {
	if err := m.addAndAnalyze(m.snapshotMessages); err != nil {
		return 0, err
	}
	snapshot := m.db.Begin(&sql.TxOptions{Isolation: sql.LevelRepeatableRead, ReadOnly: true})
	defer snapshot.Rollback()
	if err := snapshot.Exec(countOrders).Error; err != nil {
		return 0, err
	}
	if err := m.orders.drain(m.db, m.snapshotMessages); err != nil {
		return 0, err
	}
	time.Sleep(m.reservationWait) // A poll passes the dead index entry of a reservation only after its expiry time.
	if err := addMessages(m.db, m.sampledMessages()); err != nil {
		return 0, err
	}
	return m.sample()
}

func (m bufferMeter) addAndAnalyze(messages int) error {
	return errors.Join(addMessages(m.db, messages), m.db.Exec("ANALYZE "+inboxTable).Error)
}

// sample processes the next messages of the backlog, and returns the buffers per message.
func (m bufferMeter) sample() (float64, error) {
	before, err := m.total()
	if err != nil {
		return 0, err
	}
	placedBefore := m.orders.placed
	if err := m.orders.drain(m.db, m.sampledMessages()); err != nil {
		return 0, err
	}
	after, err := m.total()
	return (after - before) / float64(m.orders.placed-placedBefore), err
}

// total returns the buffer accesses of all tables and their indexes, after each idle connection has reported its counts.
func (m bufferMeter) total() (buffers float64, err error) {
	pool, err := m.db.DB()
	if err != nil {
		return 0, err
	}
	if err := flushStatistics(pool); err != nil {
		return 0, err
	}
	err = pool.QueryRow(`SELECT sum(heap_blks_hit + heap_blks_read + coalesce(idx_blks_hit + idx_blks_read, 0))::float8
		FROM pg_statio_user_tables`).Scan(&buffers)
	return buffers, err
}

func flushStatistics(pool *sql.DB) error {
	ctx := context.Background()
	for range pool.Stats().Idle {
		conn, err := pool.Conn(ctx)
		if err != nil {
			return err
		}
		defer conn.Close() // While it is held, the pool returns a different connection.
		if _, err := conn.ExecContext(ctx, "SELECT pg_stat_force_next_flush()"); err != nil {
			return err
		}
	}
	return nil
}
