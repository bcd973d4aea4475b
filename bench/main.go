// Command bench measures the overhead of the library. It compares a delivery with a bare GORM transaction that performs
// the same write, and with equivalent hand-written SQL. It also compares the inbox with River.
//
// It may import the library's public packages, its local database servers, GORM, database drivers, River, and the modules
// in contrib with their frameworks.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"runtime/pprof"
)

// benchmark produces one or more tables. A table's name defaults to the benchmark's.
type benchmark struct {
	name string
	run  func(*bench) ([]*table, error)
	// documented is set if one of pageFiles includes the tables.
	documented bool
	// needsData is set if the benchmark requires a data directory.
	needsData bool
}

// benchmarks lists the benchmarks in the order in which they run.
var benchmarks = []benchmark{
	{name: "databases", run: (*bench).databases, documented: true},
	{name: "connections", run: oneTable((*bench).connections)},
	{name: "throughput", run: oneTable((*bench).throughput), documented: true},
	{name: "round-trips", run: oneTable((*bench).roundTrips), documented: true},
	{name: "earlier-id", run: oneTable((*bench).earlierID)},
	{name: "duplicates", run: oneTable((*bench).duplicates)},
	{name: "bystander", run: oneTable((*bench).bystander)},
	{name: "batches", run: oneTable((*bench).batches), documented: true},
	{name: "joined", run: oneTable((*bench).joined)},
	{name: "entry-points", run: oneTable((*bench).entryPoints), documented: true},
	{name: "scale", run: (*bench).scale, documented: true, needsData: true},
	{name: "inbox", run: oneTable((*bench).inboxThroughput)},
	{name: "inbox-river", run: oneTable((*bench).inboxAndRiverLocal), documented: true},
	{name: "inbox-river-network", run: oneTable((*bench).inboxAndRiverOnNetwork), documented: true},
	{name: "inbox-round-trips", run: oneTable((*bench).inboxRoundTrips)},
	{name: "inbox-latency", run: oneTable((*bench).inboxLatency)},
	{name: "inbox-memory", run: oneTable((*bench).inboxMemory)},
	{name: "inbox-snapshot", run: oneTable((*bench).inboxSnapshot)},
	{name: "inbox-processes", run: oneTable((*bench).inboxProcesses)},
	{name: "inbox-drain-round-trips", run: oneTable((*bench).inboxDrainRoundTrips)},
	{name: "inbox-ordering", run: oneTable((*bench).inboxOrdering)},
	{name: "inbox-sequence", run: oneTable((*bench).inboxSequence)},
	{name: "queue", run: oneTable((*bench).queue)},
	{name: "allocations", run: oneTable((*bench).allocations)},
	{name: "storage", run: oneTable((*bench).storage)},
}

func oneTable(run func(*bench) (*table, error)) func(*bench) ([]*table, error) {
	return func(b *bench) ([]*table, error) {
		t, err := run(b)
		return []*table{t}, err
	}
}

func main() {
	var err error
	switch {
	case isConsumer():
		err = consume(os.Args[2], os.Args[3], os.Args[4])
	case len(os.Args) == 2 && os.Args[1] == "plot":
		err = plot(repositoryRoot)
	default:
		err = runCommand(os.Args[1:])
	}
	if err != nil && !errors.Is(err, flag.ErrHelp) {
		fmt.Fprintf(os.Stderr, "bench: %v\n", err)
		os.Exit(1)
	}
}

// isConsumer reports whether this process was started by the queue benchmark.
func isConsumer() bool { return len(os.Args) == 5 && os.Args[1] == "consume" }

func runCommand(args []string) (err error) {
	c, err := parseCommand(args)
	if err != nil {
		return err
	}
	if c.loadOnly {
		return newBench(c.options).load()
	}
	if c.cpuProfile != "" {
		stop, startErr := startProfile(c.cpuProfile)
		if startErr != nil {
			return startErr
		}
		defer func() { err = errors.Join(err, stop()) }()
	}
	b := newBench(c.options)
	switch {
	case c.update:
		return b.update(repositoryRoot, c.benchmarks, printTable)
	case c.lines:
		return b.run(c.benchmarks, printLines)
	}
	if err := b.run(c.benchmarks, printTable); err != nil {
		return err
	}
	_, err = fmt.Print("\n", b.setup())
	return err
}

func printTable(t *table) error {
	_, err := fmt.Printf("\n%s\n\n%s", t.Title, t)
	return err
}

func printLines(t *table) error {
	_, err := fmt.Print(t.lines())
	return err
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
