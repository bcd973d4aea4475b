package main

import (
	"maps"
	"math"
	"os"
	"strings"
	"testing"
)

// TestMain lets the test binary act as a queue consumer.
func TestMain(m *testing.M) {
	if len(os.Args) == 5 && os.Args[1] == "consume" {
		main()
		return
	}
	m.Run()
}

var short = size{deliveries: 4, rounds: 1, keys: 100}

// A short run produces every table. The run itself verifies that each variant wrote the expected rows.
func TestShortRunMeasuresEverything(t *testing.T) {
	rows := map[string]int{}
	err := run(short, nil, func(measured *table) {
		rows[measured.Name] = len(measured.Rows)
		for _, r := range measured.Rows {
			for column, value := range r.Values {
				if !(value.Median > 0) || math.IsInf(value.Median, 0) {
					t.Errorf("%s, %s, %s: %v", measured.Name, r.Name, measured.Columns[column], value)
				}
			}
		}
	})
	if want := map[string]int{"fresh": 6, "duplicates": 12, "at-once": 1, "batches": 6, "queue": 1, "joined": 2, "allocations": 1, "http": 1, "storage": 4, "databases": 3}; err != nil || !maps.Equal(rows, want) {
		t.Errorf("the tables have %v rows, want %v; %v", rows, want, err)
	}
}

// The run fails if a variant writes nothing, or writes each row twice.
func TestWrongEffectsFailTheRun(t *testing.T) {
	s, err := startServer(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := s.local.Stop(); err != nil {
			t.Error(err)
		}
	}()
	b := &bench{s, short}
	for times, want := range []string{"0 orders of 0 events", "", "8 orders of 4 events"} {
		err := b.at([]setting{{connections: 1}}, func(d *database, c *clients, _ setting) error {
			events := d.newEvents(b.deliveries)
			for range times {
				if _, err := each(1, events, bare(c.gorm)); err != nil {
					return err
				}
			}
			return nil
		})
		if want == "" && err != nil || want != "" && (err == nil || !strings.Contains(err.Error(), want)) {
			t.Errorf("each delivery took effect %d times: error %v, want one with %q", times, err, want)
		}
	}
}

// A slow round affects both variants, so it does not change their ratio.
func TestSpread(t *testing.T) {
	if got, want := spreadOf([]float64{5, 1, 3, 2, 4}), (spread{3, 2, 4}); got != want {
		t.Errorf("got %v, want %v", got, want)
	}
	if got, want := spreadOf([]float64{1, 2}), (spread{1.5, 1.25, 1.75}); got != want {
		t.Errorf("got %v, want %v", got, want)
	}
	if got, want := quotient([]float64{1, 10, 100}, []float64{2, 20, 200}).String(), "0.50"; got != want {
		t.Errorf("got %s, want %s", got, want)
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
		t.Errorf("%s is not what the tables say: run go -C bench run . plot; %v", plotFile, err)
	}
	if _, err := draw(strings.ReplaceAll(string(document), "pipelined ÷ bare", "pipelined")); err == nil {
		t.Error("a table without a column was drawn")
	}
}
