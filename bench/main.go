// Command bench measures the overhead of the library. It compares a delivery with a bare GORM transaction that performs
// the same write, and with equivalent hand-written SQL.
//
// It may import the library's public packages, its local database servers, GORM and database drivers.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"runtime/pprof"
	"slices"
	"strings"
)

// measure produces one or more tables.
type measure struct {
	name string
	run  func(*bench) ([]*table, error)
	// onRequest reports that the measure runs only if it is named.
	onRequest bool
}

// measures lists the measures in the order in which they run.
var measures = []measure{
	{name: "databases", run: (*bench).databases},
	oneTable("connections", (*bench).connections),
	oneTable("at-once", (*bench).concurrent),
	oneTable("batches", (*bench).batches),
	oneTable("queue", (*bench).queue),
	oneTable("joined", (*bench).joined),
	oneTable("allocations", (*bench).allocations),
	oneTable("http", (*bench).overHTTP),
	oneTable("storage", (*bench).storage),
	{name: "scale", run: (*bench).scale, onRequest: true},
}

// oneTable returns a measure whose only table has the same name.
func oneTable(name string, run func(*bench) (*table, error)) measure {
	return measure{name: name, run: func(b *bench) ([]*table, error) {
		t, err := run(b)
		if err != nil {
			return nil, err
		}
		t.Name = name
		return []*table{t}, nil
	}}
}

func main() {
	var err error
	switch {
	case isConsumer():
		err = consume(os.Args[2], os.Args[3], os.Args[4])
	case len(os.Args) == 2 && os.Args[1] == "plot":
		err = plot()
	default:
		err = runCommand(os.Args[1:])
	}
	if err != nil && !errors.Is(err, flag.ErrHelp) {
		fmt.Fprintf(os.Stderr, "bench: %v\n", err)
		os.Exit(1)
	}
}

// isConsumer reports whether this process was started by the queue measure.
func isConsumer() bool { return len(os.Args) == 5 && os.Args[1] == "consume" }

func runCommand(args []string) (err error) {
	c, err := parseCommand(args)
	if err != nil {
		return err
	}
	if slices.Equal(c.measures, []string{"load"}) {
		return newBench(c.options).load()
	}
	if c.cpuProfile != "" {
		stop, startErr := startProfile(c.cpuProfile)
		if startErr != nil {
			return startErr
		}
		defer func() { err = errors.Join(err, stop()) }()
	}
	show := func(t *table) { fmt.Printf("\n%s\n\n%s", t.Title, t) }
	if c.lines {
		show = func(t *table) { fmt.Print(t.lines()) }
	}
	return newBench(c.options).run(c.measures, show)
}

func startProfile(path string) (stop func() error, err error) {
	file, err := os.Create(path) //nolint:gosec // The user chooses the file.
	if err != nil {
		return nil, err
	}
	if err := pprof.StartCPUProfile(file); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return func() error {
		pprof.StopCPUProfile()
		return file.Close()
	}, nil
}

func names() []string {
	all := make([]string, len(measures))
	for i, m := range measures {
		all[i] = m.name
	}
	return all
}

// run calls show with the tables of each selected measure.
func (b *bench) run(only selection, show func(*table)) (err error) {
	for _, name := range only {
		if !slices.Contains(names(), name) {
			return fmt.Errorf("unknown measure %q: choose from %s", name, strings.Join(names(), ", "))
		}
	}
	defer func() { err = errors.Join(err, b.stop()) }()
	for _, m := range measures {
		if !only.has(m.name) || (m.onRequest && len(only) == 0) {
			continue
		}
		tables, err := m.run(b)
		if err != nil {
			return fmt.Errorf("%s: %w", m.name, err)
		}
		for _, t := range tables {
			show(t)
		}
	}
	return nil
}
