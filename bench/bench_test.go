package main

import (
	"errors"
	"fmt"
	"maps"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
	_ "github.com/gorm-idempotency/idempotency/internal/testrig/testpg" // It removes the caller's PG* variables.
)

// TestMain lets the test binary act as a queue consumer.
func TestMain(m *testing.M) {
	if isConsumer() {
		main()
		return
	}
	m.Run()
}

var short = size{
	deliveries:  2,
	batchEvents: 10,
	rounds:      1,
	window:      10 * time.Millisecond,
	keys:        100,
	largeTables: []int{500},
	sweeps:      1,
	sweepBatch:  10,

	smallBacklog: 20,
	largeBacklog: 40,

	snapshotMessages: 10,
	longDelay:        time.Millisecond,

	orderingKeys:  3,
	shortSequence: 3,
	longSequence:  6,

	largePayload:   2 << 20, // This exceeds the default limit of a body.
	manyStatements: 3,
}

// shortBench returns a bench that measures as little as possible, on the given products.
func shortBench(t *testing.T, products ...string) *bench {
	t.Helper()
	b := newBench(options{size: short, only: filters{products: products}})
	t.Cleanup(func() {
		if err := b.stop(); err != nil {
			t.Error(err)
		}
	})
	return b
}

// newDataDir returns a directory that a server can reach under another account, unlike t.TempDir.
func newDataDir(t *testing.T) string {
	t.Helper()
	dir := filepath.Join(os.TempDir(), newDatabaseName())
	t.Cleanup(func() {
		if err := os.RemoveAll(dir); err != nil {
			t.Error(err)
		}
	})
	return dir
}

// A short run produces every table, and one page has a marker for each documented one. The run itself verifies that each
// variant wrote the expected rows.
func TestShortRunMeasuresEverything(t *testing.T) {
	b := shortBench(t, "postgres", "mariadb", "sqlite-cgo", "sqlite-go")
	b.dataDir = newDataDir(t)
	tables := make(map[string]*table)
	rows := make(map[string]int)
	err := b.run(benchmarks, func(measured *table) error {
		tables[measured.Name] = measured
		rows[measured.Name] = len(measured.Rows)
		assertPlausible(t, measured)
		return nil
	})
	want := map[string]int{
		"response": 16, "no-response": 16, "batch": 16, "connections": 6, "throughput": 9, "round-trips": 7, "duplicates": 8,
		"bystander": 3, "batches": 2, "joined": 2, "entry-points": 88, "scale": 1, "scale-size": 1,
		"inbox": 4, "inbox-river": 9, "inbox-river-network": 9, "inbox-round-trips": 3, "inbox-latency": 4, "inbox-memory": 3,
		"inbox-snapshot": 2, "inbox-processes": 1, "inbox-drain-round-trips": 3,
		"inbox-ordering": 4, "inbox-sequence": 4, "earlier-id": 9,
		"queue": 1, "allocations": 1, "storage": 4,
	}
	if err != nil || !maps.Equal(rows, want) {
		t.Fatalf("the tables have %v rows, want %v; %v", rows, want, err)
	}

	for name := range tables {
		undocumented := slices.ContainsFunc(benchmarks, func(m benchmark) bool { return m.name == name && !m.documented })
		if _, _, err := findPage(repositoryRoot, name); (err != nil) != undocumented {
			t.Errorf("%s: undocumented is %v, but looking for its marker returns %v", name, undocumented, err)
		}
	}

	for name := range shownRows {
		assertPageHasExcerpt(t, tables[name])
	}

	trips, err := page(marker("trips") + tables["round-trips"].String()).medians("trips")
	if err != nil {
		t.Fatal(err)
	}
	for row, want := range map[string]float64{"PostgreSQL, bare": 3, "PostgreSQL, hand-written": 5, "MariaDB, bare": 4, "MariaDB, hand-written": 8} {
		if got := trips[row]["with a response"]; got != want {
			t.Errorf("%s: counted %v round trips, want %v", row, got, want)
		}
	}
	for _, r := range tables["earlier-id"].Rows {
		if r.Values[0].Median <= r.Values[1].Median {
			t.Errorf("%s: the request does not cause a lookup of its earlier ID: %v", r.Name, r.Values)
		}
	}
}

func assertPlausible(t *testing.T, measured *table) {
	t.Helper()
	for _, r := range measured.Rows {
		for i, value := range r.Values {
			column := measured.Columns[i]
			mayBeEmpty := strings.HasSuffix(r.Name, ", bare") && strings.HasPrefix(column, "duplicate")
			plausible := value.Median > 0 && !math.IsInf(value.Median, 0)
			// A short window may pass without an event, and then the ratio has no value.
			idleWindow := measured.Name == "throughput" && (value.Median == 0 || r.Values[0].Median == 0)
			if !plausible && !mayBeEmpty && !idleWindow {
				t.Errorf("%s, %s, %s: %v", measured.Name, r.Name, column, value)
			}
		}
	}
}

// The run fails if a variant writes nothing, or writes each row twice.
func TestWrongRowCountFailsTheRun(t *testing.T) {
	t.Parallel()
	b := shortBench(t, "sqlite-go")
	for times, want := range []string{"0 orders for 0 events", "", "8 orders for 4 events"} {
		deliver := func(e *orderCounter, db *gorm.DB) error {
			_, err := meanLatency(1, slices.Repeat(e.newEvents(4), times), bare(db))
			return err
		}
		for _, err := range []error{
			b.forEachSetting([]setting{{connections: 1}}, func(d *database, c *clients, _ setting) error { return deliver(&d.orderCounter, c.gorm) }),
			b.forEachFixture([]condition{local}, func(s *fixture) error { return deliver(&s.orderCounter, s.bare.db) }),
		} {
			wantErr := want != ""
			if (err != nil) != wantErr || !strings.Contains(fmt.Sprint(err), want) {
				t.Errorf("each event processed %d times: got error %v, want one with %q", times, err, want)
			}
		}
	}
}

func TestLostOrReorderedMessageIsDetected(t *testing.T) {
	added := []inbox.Message{{ID: "a1", OrderingKey: "a"}, {ID: "b1", OrderingKey: "b"}, {ID: "a2", OrderingKey: "a"}, {ID: "x"}, {ID: "y"}}
	for committed, want := range map[string]string{"y x a1 a2 b1": "", "a2 b1 a1 x y": "out of order", "a1 b1 a2 x": "lost"} {
		err := checkOrder(added, strings.Fields(committed))
		wantErr := want != ""
		if (err != nil) != wantErr || !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got error %v, want one with %q", committed, err, want)
		}
	}
}

func TestLostOrRepeatedCallIsDetected(t *testing.T) {
	t.Parallel()
	for called, want := range map[string]string{"b a": "", "a a": "lost", "a b a": "3 calls"} {
		var calls callLog
		for event := range strings.FieldsSeq(called) {
			calls.record(event)
		}
		err := calls.check([]string{"a", "b"})
		wantErr := want != ""
		if (err != nil) != wantErr || !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got error %v, want one with %q", called, err, want)
		}
	}
}

// Drivers ignore some unknown settings, so this test queries each database for its durability setting.
func TestOnlyDurableConditionsWaitForTheDisk(t *testing.T) {
	t.Parallel()
	isDurable := map[string]string{
		"postgres":   `SELECT current_setting('synchronous_commit') = 'on' AND current_setting('fsync') = 'on'`,
		"mariadb":    `SELECT @@innodb_flush_log_at_trx_commit = 1`,
		"sqlite-cgo": `SELECT synchronous = 2 FROM pragma_synchronous`,
		"sqlite-go":  `SELECT synchronous = 2 FROM pragma_synchronous`,
	}
	b := shortBench(t, slices.Collect(maps.Keys(isDurable))...)
	err := b.forEachFixture([]condition{local, localDurable}, func(s *fixture) error {
		for _, pool := range s.pools {
			var got bool
			if err := pool.QueryRow(isDurable[s.product.id]).Scan(&got); err != nil {
				return err
			}
			if got != (s.condition.commits == durable) {
				t.Errorf("%s: durable is %v", rowName(s.product.name, s.condition), got)
			}
		}
		return nil
	})
	if err != nil {
		t.Error(err)
	}
}

// The hand-written SQL is idempotent, even if a batch has both new events and duplicates.
func TestHandWrittenBatchSkipsDuplicates(t *testing.T) {
	t.Parallel()
	err := shortBench(t, "sqlite-go").forEachFixture([]condition{local}, func(s *fixture) error {
		events := s.newBatch(4)
		return errors.Join(s.handWritten.batch(events[:2]), s.handWritten.batch(events))
	})
	if err != nil {
		t.Error(err)
	}
}

// A loaded table is defined like a migrated one. It is reused until sweeps have used up its expired keys.
func TestLargeTableIsLoadedOnce(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	s, err := shortBench(t).postgres()
	if err != nil {
		t.Fatal(err)
	}
	migrated, err := s.create(ctx)
	if err != nil {
		t.Fatal(err)
	}
	defer migrated.pool.Close()
	large := largeTable{keys: 500}
	loaded, err := pgxpool.New(ctx, s.local.DSN(large.database()))
	if err != nil {
		t.Fatal(err)
	}
	defer loaded.Close()

	for _, step := range []struct{ sweep, wantKeys, wantExpired int }{
		{sweep: 30, wantKeys: 500, wantExpired: 50},
		{sweep: 1, wantKeys: 470, wantExpired: 20},
		{sweep: 0, wantKeys: 500, wantExpired: 50},
	} {
		loaded.Reset() // A new load replaces the database.
		if err := large.ensureLoaded(ctx, s, 20); err != nil {
			t.Fatal(err)
		}
		var keys, expired int
		err := loaded.QueryRow(ctx, `WITH swept AS (DELETE FROM idempotency_keys WHERE event_id IN
			(SELECT event_id FROM idempotency_keys ORDER BY expires_at LIMIT $1))
			SELECT count(*), count(*) FILTER (WHERE expires_at <= now()) FROM idempotency_keys`, step.sweep).Scan(&keys, &expired)
		if err != nil || keys != step.wantKeys || expired != step.wantExpired {
			t.Errorf("got %d keys, %d expired, want %d and %d; %v", keys, expired, step.wantKeys, step.wantExpired, err)
		}
	}

	var correlation float64
	err = loaded.QueryRow(ctx, `SELECT correlation FROM pg_stats WHERE tablename = 'idempotency_keys' AND attname = 'claimed_at'`).Scan(&correlation)
	if err != nil || correlation > 0.9 {
		t.Errorf("got the correlation %v and %v, want new keys in the pages of deleted ones", correlation, err)
	}

	const definition = `SELECT string_agg(concat_ws(' ', relname, relpersistence, reloptions, indisprimary, pg_get_indexdef(indexrelid)), '; ' ORDER BY relname)
		FROM pg_class LEFT JOIN pg_index ON indexrelid = oid WHERE 'idempotency_keys'::regclass IN (oid, indrelid)`
	var got, want string
	err = errors.Join(loaded.QueryRow(ctx, definition).Scan(&got), migrated.pool.QueryRow(ctx, definition).Scan(&want))
	if err != nil || got != want {
		t.Errorf("the loaded table is\n%s\nwant\n%s\n%v", got, want, err)
	}
}

func TestInvalidCommandsAreRejected(t *testing.T) {
	for line, want := range map[string]string{
		"nonsense":                  "unknown benchmark",
		"-db oracle":                "unknown name",
		"-rounds 0":                 "at least 1",
		"scale":                     "-data",
		"load":                      "-data",
		"-data dir -keys 100 scale": "at least",
		"-update queue":             "without -update",
		"-update -db postgres":      "whole tables",
		"-update -scenario quiet":   "whole tables",
		"-update -entry gin":        "whole tables",
	} {
		if _, err := parseCommand(strings.Fields(line)); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got error %v, want one with %q", line, err, want)
		}
	}
}

// A slow round affects both variants, so it does not change their ratio.
func TestSpread(t *testing.T) {
	assertSpread(t, spreadOf([]float64{5, 1, 3, 2, 4}), spread{Median: 3, Low: 2, High: 4})
	assertSpread(t, spreadOf([]float64{1, 2}), spread{Median: 1.5, Low: 1.25, High: 1.75})
	if got := ratio([]float64{1, 10, 100}, []float64{2, 20, 200}).String(); got != "0.50" {
		t.Errorf("got %s, want 0.50", got)
	}
}

func assertSpread(t *testing.T, got, want spread) {
	t.Helper()
	if got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}
