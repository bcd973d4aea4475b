package main

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
)

// inboxMemory measures how much the live heap grows while the workers process a backlog.
func (b *bench) inboxMemory() (*table, error) {
	t := &table{Title: fmt.Sprintf("Memory of %d workers", inboxWorkers), Columns: []string{"peak live heap, MB"}}
	return t, b.forEachPostgres([]condition{local}, func(s *fixture) error {
		for i, row := range []struct {
			messages int
			size     string
			bytes    int
		}{
			{messages: b.smallBacklog, size: "100 bytes", bytes: 100},
			{messages: b.largeBacklog, size: "100 bytes", bytes: 100},
			{messages: b.smallBacklog, size: "1 MiB", bytes: 1 << 20},
		} {
			l, err := loadBacklog(s, fmt.Sprint("keys", i), row.messages, make([]byte, row.bytes))
			if err != nil {
				return err
			}
			growth, err := l.peakHeapGrowth(b.deliveries)
			if err := errors.Join(err, l.drop()); err != nil {
				return err
			}
			t.add(thousands(row.messages)+" messages of "+row.size, exactly(growth/1e6))
		}
		return nil
	})
}

// backlog is an inbox table that is filled with messages.
type backlog struct {
	db    *gorm.DB
	table string
}

// loadBacklog adds one message, and copies its row with SQL. It does not update the planner's statistics, which are
// also outdated after a sudden backlog. The limit is a million messages.
func loadBacklog(s *fixture, keysTable string, messages int, body []byte) (*backlog, error) {
	db, err := s.connectInbox(idempotency.Config{Table: keysTable})
	if err != nil {
		return nil, err
	}
	l := &backlog{db: db, table: keysTable + "_inbox"}
	in, err := inbox.New(db, inbox.Config{})
	if err != nil {
		return nil, err
	}
	if err := in.Add(db, inbox.Message{Source: source, ID: "template", Body: body}); err != nil {
		return nil, err
	}
	const copied = "source, body_hash, running, attempts, pauses, received_at, safe_until, last_error, header, body"
	copies := db.Exec(fmt.Sprintf(`INSERT INTO %[1]s (event_id, run_at, failed_at, %[2]s)
		WITH RECURSIVE numbers (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM numbers WHERE n < 999)
		SELECT 1000000 + high.n * 1000 + low.n, template.run_at, template.received_at, %[2]s FROM %[1]s AS template, numbers AS high, numbers AS low
		WHERE high.n * 1000 < %[3]d AND high.n * 1000 + low.n < %[3]d ORDER BY 1`, l.table, copied, messages))
	if copies.Error != nil {
		return nil, copies.Error
	}
	if copies.RowsAffected != int64(messages) {
		return nil, fmt.Errorf("loaded %d messages, want %d", copies.RowsAffected, messages)
	}
	return l, db.Exec("DELETE FROM " + l.table + " WHERE event_id = 'template'").Error
}

// drop keeps the server's background work on the table from slowing down later measurements.
func (l *backlog) drop() error { return l.db.Exec("DROP TABLE " + l.table).Error }

// peakHeapGrowth samples the live heap in the handlers of the first messages, and returns its largest growth in bytes.
func (l *backlog) peakHeapGrowth(messages int) (float64, error) {
	in, err := inbox.New(l.db, inbox.Config{Workers: inboxWorkers})
	if err != nil {
		return 0, err
	}
	var sampling sync.Mutex // The other workers wait here, each with its message.
	var peak float64
	enough := make(chan struct{})
	in.Handle(source, func(_ *gorm.DB, m inbox.Message) error {
		sampling.Lock()
		defer sampling.Unlock()
		peak = max(peak, liveHeap())
		runtime.KeepAlive(m)
		messages--
		if messages == 0 {
			close(enough)
		}
		return nil
	})
	runtime.GC() // Pooled buffers survive one collection.
	before := liveHeap()
	stop := runInbox(context.Background(), in)
	select {
	case <-enough:
	case <-time.After(stallLimit):
		err = fmt.Errorf("the workers did not process the messages within %v", stallLimit)
	}
	err = errors.Join(err, stop())
	return peak - before, err
}

func liveHeap() float64 {
	runtime.GC()
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return float64(stats.HeapAlloc)
}
