package main

import (
	"fmt"
	"maps"
	"math"
	"os"
	"strings"
	"testing"
)

// TestMain lets the test binary act as a queue consumer.
func TestMain(m *testing.M) {
	if isConsumer() {
		main()
		return
	}
	m.Run()
}

var short = size{deliveries: 4, batches: 1, batchEvents: 10, rounds: 1, keys: 100}

// A short run produces every table. The run itself verifies that each variant wrote the expected rows.
func TestShortRunMeasuresEverything(t *testing.T) {
	rows := map[string]int{}
	err := newBench(options{size: short, only: filters{products: selection{"postgres", "mariadb", "sqlite-cgo", "sqlite-go"}}}).run(nil, func(measured *table) {
		rows[measured.Name] = len(measured.Rows)
		for _, r := range measured.Rows {
			for column, value := range r.Values {
				if !(value.Median > 0) || math.IsInf(value.Median, 0) {
					t.Errorf("%s, %s, %s: %v", measured.Name, r.Name, measured.Columns[column], value)
				}
			}
		}
	})
	want := map[string]int{"response": 16, "no-response": 16, "batch": 16, "connections": 6, "at-once": 1, "batches": 6, "queue": 1, "joined": 2, "allocations": 1, "http": 1, "storage": 4}
	if err != nil || !maps.Equal(rows, want) {
		t.Errorf("the tables have %v rows, want %v; %v", rows, want, err)
	}
}

// The run fails if a variant writes nothing, or writes each row twice.
func TestWrongEffectsFailTheRun(t *testing.T) {
	b := newBench(options{size: short})
	defer func() {
		if err := b.stop(); err != nil {
			t.Error(err)
		}
	}()
	for times, want := range []string{"0 orders of 0 events", "", "8 orders of 4 events"} {
		err := b.forEachSetting([]setting{{connections: 1}}, func(d *database, c *clients, _ setting) error {
			events := d.newEvents(b.deliveries)
			for range times {
				if _, err := meanLatency(1, events, bare(c.gorm)); err != nil {
					return err
				}
			}
			return nil
		})
		wantErr := want != ""
		if (err != nil) != wantErr || !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("each event processed %d times: got error %v, want one with %q", times, err, want)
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

// The plot matches the tables in the documentation.
func TestPlotIsUpToDate(t *testing.T) {
	document, err := os.ReadFile(documentFile)
	if err != nil {
		t.Fatal(err)
	}
	drawn, err := draw(string(document))
	if err != nil {
		t.Fatal(err)
	}
	if committed, err := os.ReadFile(plotFile); err != nil || string(committed) != drawn {
		t.Errorf("%s does not match the tables: run go -C bench run . plot; %v", plotFile, err)
	}
	if _, err := draw(strings.ReplaceAll(string(document), "pipelined ÷ bare", "pipelined")); err == nil {
		t.Error("a table without a column was drawn")
	}
}
