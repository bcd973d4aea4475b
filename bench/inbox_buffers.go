package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
)

// bufferCase is a situation in which PostgreSQL's buffer accesses are counted.
type bufferCase struct {
	name string
	// sources is the number of registered sources.
	sources int
	// measure creates the situation, and returns the buffers per message.
	measure func(bufferMeter) (float64, error)
}

func (b *bench) inboxSources() (*table, error) {
	many := thousands(b.manySources) + " sources"
	return b.compareBuffers("Buffers with many sources",
		bufferCase{name: many + ", one busy", sources: b.manySources, measure: bufferMeter.oneBusy},
		bufferCase{name: many + ", all busy", sources: b.manySources, measure: bufferMeter.allBusy},
	)
}

func (b *bench) inboxSnapshot() (*table, error) {
	name := "after " + thousands(b.snapshotMessages) + " messages under a snapshot"
	return b.compareBuffers("Buffers during a long transaction", bufferCase{name: name, sources: 1, measure: bufferMeter.underSnapshot})
}

func (b *bench) inboxStatistics() (*table, error) {
	return b.compareBuffers("Buffers with outdated statistics",
		bufferCase{name: "first backlog", sources: 1, measure: bufferMeter.firstBacklog},
		bufferCase{name: "later backlog", sources: 1, measure: bufferMeter.laterBacklog},
	)
}

// compareBuffers measures a baseline and the cases, each on a new database.
func (b *bench) compareBuffers(title string, cases ...bufferCase) (*table, error) {
	t := &table{Title: title, Columns: []string{"buffers per message", "÷ baseline"}}
	baseline := bufferCase{name: "baseline", sources: 1, measure: bufferMeter.oneBusy}
	var measured []float64
	for _, c := range append([]bufferCase{baseline}, cases...) {
		err := b.forEachPostgres([]condition{inboxLocal}, func(s *fixture) error {
			m := bufferMeter{size: b.size, orders: &s.orderCounter, db: s.libraries[0].db, sources: sourceNames(c.sources)}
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
	orders  *orderCounter
	db      *gorm.DB
	sources []string
}

// disableAutovacuum keeps the server from refreshing statistics, and from adding its own buffer accesses.
func (m bufferMeter) disableAutovacuum() (err error) {
	for _, name := range []string{inboxTable, "idempotency_keys", "orders"} {
		err = errors.Join(err, m.db.Exec("ALTER TABLE "+name+" SET (autovacuum_enabled = false)").Error)
	}
	return err
}

func (m bufferMeter) oneBusy() (float64, error) { return m.analyzedBacklog(m.sources[:1]) }

func (m bufferMeter) allBusy() (float64, error) { return m.analyzedBacklog(m.sources) }

func (m bufferMeter) analyzedBacklog(busy []string) (float64, error) {
	if err := m.addAndAnalyze(busy, max(m.smallBacklog, m.sampledMessages())); err != nil {
		return 0, err
	}
	return m.sample()
}

func (m bufferMeter) underSnapshot() (float64, error) {
	if err := m.addAndAnalyze(m.sources, m.snapshotMessages); err != nil {
		return 0, err
	}
	snapshot := m.db.Begin(&sql.TxOptions{Isolation: sql.LevelRepeatableRead, ReadOnly: true})
	defer snapshot.Rollback()
	if err := snapshot.Exec(countOrders).Error; err != nil {
		return 0, err
	}
	if err := m.orders.drain(m.db, m.sources, m.snapshotMessages); err != nil {
		return 0, err
	}
	time.Sleep(m.reservationWait) // A poll passes the dead index entry of a reservation only after its expiry time.
	if err := addMessages(m.db, m.sources, m.sampledMessages()); err != nil {
		return 0, err
	}
	return m.sample()
}

func (m bufferMeter) firstBacklog() (float64, error) {
	if err := m.addAndAnalyze(m.sources, 1); err != nil {
		return 0, err
	}
	if err := m.orders.drain(m.db, m.sources, 1); err != nil {
		return 0, err
	}
	return m.burstAfterLightTraffic()
}

func (m bufferMeter) laterBacklog() (float64, error) {
	if err := m.addAndAnalyze(m.sources, m.burstMessages); err != nil {
		return 0, err
	}
	if err := errors.Join(m.db.Exec("DELETE FROM "+inboxTable).Error, m.db.Exec("VACUUM ANALYZE "+inboxTable).Error); err != nil {
		return 0, err
	}
	return m.burstAfterLightTraffic()
}

func (m bufferMeter) burstAfterLightTraffic() (float64, error) {
	if err := m.cachePlans(); err != nil {
		return 0, err
	}
	if err := addMessages(m.db, m.sources, max(m.burstMessages, m.sampledMessages())); err != nil {
		return 0, err
	}
	return m.sample()
}

// cachePlans processes messages in groups of one per worker, so that the table stays small and every connection is used.
func (m bufferMeter) cachePlans() (err error) {
	in, err := inbox.New(m.db, inbox.Config{})
	if err != nil {
		return err
	}
	var p progress
	in.Handle(m.sources[0], p.handle)
	stop := runInbox(context.Background(), in)
	defer func() { err = errors.Join(err, stop()) }()
	for group := range max(1, m.deliveries/8) {
		for range processWorkers {
			if err := in.Add(m.db, newMessage(m.sources[0])); err != nil {
				return err
			}
		}
		if err := p.require((group + 1) * processWorkers); err != nil {
			return err
		}
	}
	m.orders.placed += p.count()
	time.Sleep(m.window) // Stopping during a poll would close its connection, and discard its plans.
	return nil
}

func (m bufferMeter) addAndAnalyze(sources []string, messages int) error {
	return errors.Join(addMessages(m.db, sources, messages), m.db.Exec("ANALYZE "+inboxTable).Error)
}

// sample processes the next messages of the backlog, and returns the buffers per message.
func (m bufferMeter) sample() (float64, error) {
	before, err := m.total()
	if err != nil {
		return 0, err
	}
	placedBefore := m.orders.placed
	if err := m.orders.drain(m.db, m.sources, m.sampledMessages()); err != nil {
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
