package triage_test

import (
	"crypto/rand"
	"fmt"
	"runtime"
	"slices"
	"strconv"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// BenchmarkMillionDeadLetters measures the queries of the CLI and the web UI, before and after one retry of all dead letters.
// Run it with -v -benchtime 5x.
func BenchmarkMillionDeadLetters(b *testing.B) {
	const million = 1_000_000
	for _, view := range testdb.All(b) {
		a := newApp(view, testdb.Of(view))
		a.bodyBytes = 500
		a.seedDeadLetters(million)
		name := testdb.Of(view).Name
		a.measureQueries(b, name+"/dead")
		a.measureRetry(b, million)
		a.measureQueries(b, name+"/retried")
	}
}

func (a *app) measureQueries(b *testing.B, name string) {
	b.Helper()
	for _, query := range a.interactiveQueries() {
		b.Run(name+"/"+query.name, func(b *testing.B) {
			for b.Loop() {
				requireNoError(b, query.run())
			}
		})
	}
}

type query struct {
	name string
	run  func() error
}

func (a *app) interactiveQueries() []query {
	errorOf := func(_ any, err error) error { return err }
	dead := triage.Selection{Kinds: triage.Failures | triage.DeadLetters}
	ofSource := triage.Selection{Kinds: dead.Kinds, Source: "s1"}
	noMatch := triage.Selection{Kinds: dead.Kinds, ErrorContains: "no such text"}
	oldest := triage.Event{FailedAt: seedTime.Add(time.Minute)}
	oldest.Key.Source = "s1"
	oldest.Key.EventID = "1060501"
	return []query{
		{"backlog", func() error { return errorOf(a.Backlog(a.ctx)) }},
		{"chart", func() error { return errorOf(a.CountByHour(a.ctx, dead.Kinds, "", seedTime)) }},
		{"first page", func() error { return errorOf(a.List(a.ctx, dead, triage.Cursor{}, 50)) }},
		{"late page", func() error { return errorOf(a.List(a.ctx, dead, oldest.Cursor(), 50)) }},
		{"late page of a source", func() error { return errorOf(a.List(a.ctx, ofSource, oldest.Cursor(), 50)) }},
		{"search without a match", func() error { return errorOf(a.List(a.ctx, noMatch, triage.Cursor{}, 50)) }},
		{"groups", func() error { return errorOf(a.Summarize(a.ctx, dead)) }},
		{"one event", func() error { return errorOf(a.FindMessages(a.ctx, oldest.Key)) }},
		{"count of one event", func() error {
			return errorOf(a.Count(a.ctx, triage.Selection{Kinds: everything, Source: "s1", EventID: oldest.Key.EventID}, nil))
		}},
		{"pending", func() error { return errorOf(a.ListPending(a.ctx, dead, 50)) }},
	}
}

// measureRetry retries every dead letter, while it adds a message every 10 ms as a provider would.
func (a *app) measureRetry(b *testing.B, letters int64) {
	b.Helper()
	finished := make(chan error)
	began := time.Now()
	go func() {
		summary, err := a.Count(a.ctx, triage.Selection{Kinds: everything}, nil)
		b.Logf("the count took %v", time.Since(began).Round(100*time.Millisecond))
		if err == nil {
			var done triage.Counts
			done, err = a.Retry(a.ctx, summary.Confirmed, triage.RetryOptions{Rate: triage.DefaultRate})
			wantEqual(b, "the retried dead letters", done.Dead, letters)
		}
		finished <- err
	}()

	var latencies []time.Duration
	var peakHeap uint64
	for {
		select {
		case err := <-finished:
			requireNoError(b, err)
			slices.Sort(latencies)
			b.Logf("%v in all; heap at most %d MB; Add took %v at the 99th percentile, and at most %v", time.Since(began).Round(time.Second),
				peakHeap>>20, latencies[len(latencies)*99/100], latencies[len(latencies)-1])
			return
		case <-time.After(10 * time.Millisecond):
		}
		sent := time.Now()
		requireNoError(b, a.inbox.Add(a.db, inbox.Message{Source: "s1", ID: "new" + strconv.Itoa(len(latencies))}))
		latencies = append(latencies, time.Since(sent))
		var memory runtime.MemStats
		runtime.ReadMemStats(&memory)
		peakHeap = max(peakHeap, memory.HeapAlloc)
	}
}

// BenchmarkSettle settles new IDs, and those of dead letters. Run it with -benchtime 1x.
func BenchmarkSettle(b *testing.B) {
	for _, view := range testdb.All(b) {
		for _, count := range []int{1, 10_000, 100_000} {
			for _, deadLetters := range []int{0, count} {
				name := fmt.Sprintf("%s/%d IDs/%d dead letters", testdb.Of(view).Name, count, deadLetters)
				measureSettle(b, view, name+"/standalone", count, deadLetters, func(db *gorm.DB, settle func(*gorm.DB) error) error { return settle(db) })
				measureSettle(b, view, name+"/joined", count, deadLetters, func(db *gorm.DB, settle func(*gorm.DB) error) error { return db.Transaction(settle) })
			}
		}
	}
}

func measureSettle(b *testing.B, view testing.TB, name string, count, deadLetters int, within func(*gorm.DB, func(*gorm.DB) error) error) {
	b.Helper()
	b.Run(name, func(b *testing.B) {
		b.ReportAllocs()
		for range b.N {
			b.StopTimer()
			a := newApp(view, testdb.Of(view))
			var ids []string
			if deadLetters > 0 {
				a.seedDeadLetters(deadLetters)
				requireNoError(b, a.db.Exec("UPDATE idempotency_keys_inbox SET source = 's'").Error)
				requireNoError(b, a.db.Table("idempotency_keys_inbox").Pluck("event_id", &ids).Error)
			}
			for len(ids) < count {
				ids = append(ids, rand.Text())
			}
			b.StartTimer()
			requireNoError(b, within(a.db, func(db *gorm.DB) error {
				_, err := idempotency.Settle(a.ctx, db, "s", ids...)
				return err
			}))
		}
	})
}
