package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// sweptPerRun returns how many keys the scale benchmark deletes from each table, including the warm-up.
func (s size) sweptPerRun() int { return (s.sweeps + 1) * s.sweepBatch }

// scale measures deliveries and sweeps on PostgreSQL tables of different sizes. The tables are interleaved like the
// variants of other benchmarks.
func (b *bench) scale() (_ []*table, err error) {
	if err := b.load(); err != nil {
		return nil, err
	}
	s, err := startPersistentServer(context.Background(), b.dataDir, nil)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, s.local.Stop()) }()

	var runs []*scaleRun
	for _, keys := range b.largeTables {
		r := &scaleRun{table: largeTable{keys: keys}}
		r.db, r.pool, err = openPlain(postgres.Open(s.local.DSN(r.table.database())), 1)
		if err != nil {
			return nil, err
		}
		defer r.pool.Close()
		if err := r.prepare(b.sweepBatch); err != nil {
			return nil, err
		}
		runs = append(runs, r)
	}

	deliveries := b.size
	deliveries.limit *= 4 // A 99th percentile needs more samples than a median.
	if _, err := deliveries.compare(variantsOf(runs, func(r *scaleRun) (float64, error) { return 0, r.deliver(b.deliveries) })...); err != nil {
		return nil, err
	}
	sweeps := b.size
	sweeps.rounds = b.sweeps
	swept, err := sweeps.compare(variantsOf(runs, func(r *scaleRun) (float64, error) { return r.sweep(b.sweepBatch) })...)
	if err != nil {
		return nil, err
	}

	latency := &table{Name: "scale", Title: "Latency on large PostgreSQL tables", Columns: []string{
		"new event, median ms", "new event, p99 ms", "duplicate, median ms", "duplicate, p99 ms", "sweep batch, ms",
	}}
	disk := &table{Name: "scale-size", Title: "Size of large PostgreSQL tables", Columns: []string{"table, GB", "indexes, GB", "bytes per key"}}
	for i, r := range runs {
		if err := r.check(r.pool.QueryRow(countOrders)); err != nil {
			return nil, err
		}
		var rows, indexes float64
		if err := r.pool.QueryRow(`SELECT pg_table_size('idempotency_keys'), pg_indexes_size('idempotency_keys')`).Scan(&rows, &indexes); err != nil {
			return nil, err
		}
		name := thousands(r.table.keys) + " keys"
		fresh := r.fresh[b.deliveries:] // The first round is the warm-up.
		duplicates := r.duplicates[b.deliveries:]
		latency.add(name, percentile(fresh, 50), percentile(fresh, 99), percentile(duplicates, 50), percentile(duplicates, 99), spreadOf(swept[i]))
		disk.add(name, exactly(rows/1e9), exactly(indexes/1e9), exactly((rows+indexes)/float64(r.table.keys)))
	}
	return []*table{latency, disk}, s.exec(context.Background(), "CHECKPOINT") // Otherwise the shutdown could time out.
}

func variantsOf(runs []*scaleRun, round func(*scaleRun) (float64, error)) []variant {
	variants := make([]variant, len(runs))
	for i, r := range runs {
		variants[i] = func() (float64, error) { return round(r) }
	}
	return variants
}

func percentile(values []float64, p float64) spread { return exactly(quantile(values, p/100)) }

// scaleRun is the measurement of one large table.
type scaleRun struct {
	table   largeTable
	db      *gorm.DB
	pool    *sql.DB
	sweeper *idempotency.Sweeper
	orderCounter

	// fresh and duplicates have the time of each delivery in milliseconds.
	fresh, duplicates []float64
}

// prepare registers the plugin, and removes the orders of earlier runs.
func (r *scaleRun) prepare(sweepBatch int) (err error) {
	if err := errors.Join(usePlugin(r.db), r.db.Migrator().DropTable(&order{}), r.db.AutoMigrate(&order{})); err != nil {
		return err
	}
	r.sweeper, err = idempotency.NewSweeper(r.db, idempotency.SweeperConfig{BatchSize: sweepBatch})
	return err
}

// deliver delivers n new events and n duplicates. The duplicates are spread evenly over the keys that have not expired,
// which is the worst case for caches. If one were processed, the check of the orders would fail.
func (r *scaleRun) deliver(n int) error {
	timed := func(took *[]float64, event string) error {
		began := time.Now()
		err := library{db: r.db}.withoutResponse(event)
		*took = append(*took, milliseconds(began))
		return err
	}
	for _, event := range r.newEvents(n) {
		stored := loadedEvent(r.table.expired() + rand.N(r.table.keys-r.table.expired())) //nolint:gosec // It need not be unpredictable.
		if err := errors.Join(timed(&r.fresh, event), timed(&r.duplicates, stored)); err != nil {
			return err
		}
	}
	return nil
}

// sweep returns the time that one batch takes, in milliseconds.
func (r *scaleRun) sweep(batch int) (float64, error) {
	began := time.Now()
	deleted, err := r.sweeper.SweepOnce(context.Background())
	if err == nil && deleted != int64(batch) {
		err = fmt.Errorf("a sweep of %s keys deleted %d, want %d", thousands(r.table.keys), deleted, batch)
	}
	return milliseconds(began), err
}
