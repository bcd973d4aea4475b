package main

import (
	"fmt"
)

// workload is a kind of delivery, which every approach implements.
type workload struct {
	// id selects the workload on the command line, and names its table.
	id    string
	title string
	// round delivers new events, and returns the mean time per call in milliseconds.
	round func(size, *fixture, approach) (float64, error)
}

var (
	withResponse = workload{id: "response", title: "New events, with a response", round: func(n size, s *fixture, a approach) (float64, error) {
		return meanLatency(s.condition.connections, s.newEvents(n.perRound(s.condition)), a.withResponse)
	}}
	withoutResponse = workload{id: "no-response", title: "New events, without a response", round: func(n size, s *fixture, a approach) (float64, error) {
		return meanLatency(s.condition.connections, s.newEvents(n.perRound(s.condition)), a.withoutResponse)
	}}
	// The keys take most of a batch's time, because they have more columns and indexes than the handler's rows.
	inBatches = workload{id: "batch", title: "Batches of 500 new events", round: func(n size, s *fixture, a approach) (float64, error) {
		return meanBatchLatency(&s.orderCounter, n.batchesPerRound(), n.batchEvents, a)
	}}

	// Batches come last, because they make the tables much larger.
	workloads = []workload{withResponse, withoutResponse, inBatches}
)

// These are the columns that compare the approaches.
const (
	bareColumn        = "bare, ms"
	handWrittenColumn = "hand-written ÷ bare"
	libraryColumn     = "library ÷ bare"
	overheadColumn    = "library ÷ hand-written"
)

func newComparison(name, title string) *table {
	return &table{Name: name, Title: title, Columns: []string{bareColumn, handWrittenColumn, libraryColumn, overheadColumn}}
}

func rowName(database string, c condition) string { return database + ", " + c.name }

// addComparison adds a row for each library. took has the measurements of [fixture.approaches].
func (t *table) addComparison(s *fixture, took [][]float64) {
	bare := took[0]
	handWritten := took[1]
	for i, l := range s.libraries {
		library := took[2+i]
		t.add(rowName(l.name, s.condition), spreadOf(bare), ratio(handWritten, bare), ratio(library, bare), ratio(library, handWritten))
	}
	t.groupRows()
}

// databases compares the approaches on every database. It returns a table per workload.
func (b *bench) databases() ([]*table, error) {
	var selected []workload
	var tables []*table
	for _, w := range workloads {
		if b.only.workloads.has(w.id) {
			selected = append(selected, w)
			tables = append(tables, newComparison(w.id, w.title))
		}
	}
	return tables, b.forEachFixture(conditions, func(s *fixture) error {
		for i, w := range selected {
			took, err := b.compareApproaches(s, w)
			if err != nil {
				return fmt.Errorf("%s: %w", w.id, err)
			}
			tables[i].addComparison(s, took)
		}
		return nil
	})
}

// connections compares the approaches with eight concurrent deliveries.
func (b *bench) connections() (*table, error) {
	concurrent := []condition{local, network}
	for i := range concurrent {
		concurrent[i].connections = 8
	}
	t := newComparison("connections", "New events with a response, on 8 connections")
	return t, b.forEachFixture(concurrent, func(s *fixture) error {
		took, err := b.compareApproaches(s, withResponse)
		if err != nil {
			return err
		}
		t.addComparison(s, took)
		return nil
	})
}

func (b *bench) compareApproaches(s *fixture, w workload) ([][]float64, error) {
	var variants []variant
	for _, a := range s.approaches() {
		variants = append(variants, func() (float64, error) { return w.round(b.size, s, a) })
	}
	return b.compare(variants...)
}
