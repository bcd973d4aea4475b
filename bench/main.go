// Command bench measures the overhead of the library. It compares a delivery with a bare GORM transaction that performs
// the same write, and with equivalent hand-written SQL.
//
// It may import the library's public packages, its local database servers, GORM and database drivers.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"
	"time"
)

// bench holds what all measures share.
type bench struct {
	server *server
	size
}

// size specifies how much is measured.
type size struct {
	// deliveries is the number of deliveries per variant and round.
	deliveries int
	// rounds is the number of rounds per comparison, excluding the warm-up.
	rounds int
	// limit is the time after which a comparison starts no further round, once it has completed minRounds.
	limit time.Duration
	// keys is the number of keys in a table whose size is measured.
	keys int
}

var full = size{deliveries: 200, rounds: 40, limit: 30 * time.Second, keys: 40_000}

// measures lists the measures in the order in which they run. Each produces one table.
var measures = []struct {
	name    string
	measure func(*bench) (*table, error)
}{
	{name: "fresh", measure: (*bench).fresh},
	{name: "duplicates", measure: (*bench).duplicates},
	{name: "at-once", measure: (*bench).concurrent},
	{name: "batches", measure: (*bench).batches},
	{name: "queue", measure: (*bench).queue},
	{name: "joined", measure: (*bench).joined},
	{name: "allocations", measure: (*bench).allocations},
	{name: "http", measure: (*bench).overHTTP},
	{name: "storage", measure: (*bench).storage},
	{name: "databases", measure: (*bench).databases},
}

func main() {
	var err error
	switch {
	case isConsumer():
		err = consume(os.Args[2], os.Args[3], os.Args[4])
	case len(os.Args) == 2 && os.Args[1] == "plot":
		err = plot()
	default:
		err = runFromFlags()
	}
	if err != nil {
		fmt.Fprintf(os.Stderr, "bench: %v\n", err)
		os.Exit(1)
	}
}

// isConsumer reports whether this process was started by the queue measure.
func isConsumer() bool { return len(os.Args) == 5 && os.Args[1] == "consume" }

func runFromFlags() error {
	size := full
	flag.IntVar(&size.rounds, "rounds", size.rounds, "how often the ways take turns")
	lines := flag.Bool("lines", false, "print what benchstat reads, and no tables")
	flag.Usage = func() {
		fmt.Fprintf(flag.CommandLine.Output(), "Usage: go run . [flags] [measure ...]\n       go run . plot\n\n"+
			"The measures are %s. Without any, all of them run.\nplot draws docs/performance.svg from the tables in docs/performance.md.\n\n",
			strings.Join(names(), ", "))
		flag.PrintDefaults()
	}
	flag.Parse()
	show := func(t *table) { fmt.Printf("\n%s\n\n%s", t.Title, t) }
	if *lines {
		show = func(t *table) { fmt.Print(t.lines()) }
	}
	return run(size, flag.Args(), show)
}

func names() []string {
	all := make([]string, len(measures))
	for i, m := range measures {
		all[i] = m.name
	}
	return all
}

// run calls show with the table of each measure. The server stops when the process exits, however it exits.
func run(size size, only []string, show func(*table)) (err error) {
	for _, name := range only {
		if !slices.Contains(names(), name) {
			return fmt.Errorf("there is no measure %q; there are %s", name, strings.Join(names(), ", "))
		}
	}
	server, err := startServer(context.Background())
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, server.local.Stop()) }()
	fmt.Printf("Measured on %s, with %d cores, %s and PostgreSQL %s on the same machine.\n",
		time.Now().Format(time.DateOnly), runtime.NumCPU(), runtime.Version(), server.version)
	for _, m := range measures {
		if len(only) > 0 && !slices.Contains(only, m.name) {
			continue
		}
		t, err := m.measure(&bench{server: server, size: size})
		if err != nil {
			return fmt.Errorf("%s: %w", m.name, err)
		}
		t.Name = m.name
		show(t)
	}
	return nil
}
